#!/usr/bin/env node
/** The command `fencegate`: the program if it can start, and otherwise the commands that need only pg. */
import { createRequire } from 'node:module'
import { resolve } from 'node:path'
import { parseArgs } from 'node:util'
import { OWNER_REMEDY } from './client/migration.ts'
import { migrate } from './integrations/migrate.ts'
import { findProgram, findStartFailure, runProgram } from './integrations/platform.ts'
import { parseDuration, showHistory, showStatus, type Connection } from './integrations/reports.ts'
import { ignore } from './lease/errors.ts'

const USAGE = `Prepares a database for locks, and shows them. It needs the package pg.

npx fencegate migrate [URL]                 creates or upgrades the schema fencegate
npx fencegate status [FENCE]                shows the holders, and the newest refused writes
npx fencegate history FENCE [--limit 20]    shows who held a fence, and how each lease ended
npx fencegate history FENCE --expect 25h    exits with 1 if no run has succeeded in that time

The database is DATABASE_URL, or --store postgres://USER@HOST/DATABASE.
Other commands, such as run and protect, need the program fencegate: see docs/guide/install.md.`

/** The exit status for a command line that this file does not know. */
const WRONG_COMMAND_LINE = 2

const OPTIONS = {
  store: { type: 'string' },
  database: { type: 'string' },
  limit: { type: 'string' },
  expect: { type: 'string' },
  help: { type: 'boolean', short: 'h' },
} as const

interface Command {
  url: string | undefined
  run: (connection: Connection) => Promise<void>
}

/** Throws an error for a wrong option, and returns undefined for a wrong command. */
function parseCommand(): Command | 'help' | undefined {
  if (!/^(-|(migrate|status|history)$)/.test(process.argv[2] ?? '')) return undefined
  const { values, positionals } = parseArgs({ options: OPTIONS, allowPositionals: true })
  const [command, first, ...others] = positionals
  if (values.help) return 'help'
  if (others.length > 0) return undefined
  const url = values.store ?? values.database ?? process.env['DATABASE_URL']
  const { limit, expect } = values
  if (!/^[1-9]\d{0,8}$/.test(limit ?? '1')) throw new Error('--limit must be a whole number above 0')
  if (command === 'history' && first !== undefined) {
    const period = expect === undefined ? undefined : parseDuration(expect)
    return { url, run: (connection) => showHistory(connection, first, limit ?? '20', period) }
  }
  if (expect !== undefined) return undefined
  if (command === 'status') {
    // No fence has a slash in its name.
    const [address, fence] = first?.includes('/') ? [first, undefined] : [url, first]
    return { url: address, run: (connection) => showStatus(connection, fence, limit ?? '1000') }
  }
  return command === 'migrate' && limit === undefined ? { url: first ?? url, run: migrate } : undefined
}

async function connectAndRun({ url = '', run }: Command): Promise<void> {
  if (!/^(postgres(ql)?:\/\/|\/)/.test(url)) {
    throw new Error('this is not the address of a Postgres database: write postgres://USER@HOST/DATABASE')
  }
  // The program's pg, not one beside this file: the package may be a link.
  const pg = createRequire(resolve('package.json'))('pg') as { Client: new (settings: object) => Connection }
  const connection = new pg.Client({ connectionString: url, connectionTimeoutMillis: 30_000 })
  connection.on('error', ignore)
  await connection.connect()
  try {
    await run(connection)
  } finally {
    await connection.end()
  }
}

/** What happened, and what to do. */
function explain(error: unknown): string {
  // One for each address of the host
  if (error instanceof AggregateError) return explain(error.errors[0])
  const { message, code = '', hint } = error as Error & { code?: string; hint?: string }
  const migrate = 'Create or upgrade the schema: npx fencegate migrate'
  const remedies: Record<string, string> = {
    MODULE_NOT_FOUND: 'Install the driver in this folder: npm install pg',
    ECONNREFUSED: 'Does Postgres run at this address?',
    ENOTFOUND: 'Does Postgres run at this address?',
    '28000': 'Name the role in the address: postgres://USER@HOST/DATABASE',
    '42501': OWNER_REMEDY,
    '3F000': migrate,
    '42883': migrate,
  }
  return [message.split('\n')[0], remedies[code] ?? hint].join('\n').trim()
}

async function main(): Promise<void> {
  process.exitCode = WRONG_COMMAND_LINE
  const command = parseCommand()
  if (command !== 'help' && !command?.url) return console.error(USAGE)
  process.exitCode = 1
  if (command === 'help') console.log(USAGE)
  else await connectAndRun(command)
  process.exitCode = 0
}

const program = findProgram()
const startFailure = program === undefined ? undefined : findStartFailure(program)
if (program !== undefined && startFailure === undefined) {
  runProgram(program)
} else {
  await main().catch((error: unknown) => console.error(explain(error)))
  // The program may know this command line.
  if (startFailure !== undefined && process.exitCode === WRONG_COMMAND_LINE) {
    console.error(`\nThe program fencegate is installed, but cannot start: ${startFailure}`)
  }
}
