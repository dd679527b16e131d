#!/usr/bin/env node
/** The command `fencegate`: the program, or without it `fencegate migrate` alone. */
import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { resolve } from 'node:path'

import { findProgram, runProgram } from './platform.ts'

const usage = `Prepares a database for locks, with the package pg.

npx fencegate migrate postgres://localhost/app        # or DATABASE_URL`

interface Connection {
  connect(): Promise<void>
  on(event: 'notice', listener: (notice: { code: string; message: string; hint?: string }) => void): void
  query(text: string): Promise<{ rows: Record<string, unknown>[] }>
  end(): Promise<void>
}

/** Returns what it did. */
async function migrate(url: string): Promise<string> {
  // The program's pg, not one beside this file: the package may be a link.
  const pg = createRequire(resolve('package.json'))('pg') as { Client: new (url: string) => Connection }
  const connection = new pg.Client(url)
  const notices: string[] = []
  connection.on('notice', ({ code, message, hint }) => {
    // Warnings, class 01, say what the user still has to do.
    if (code.startsWith('01')) console.error([`warning: ${message}`, hint].join('\n').trim())
    else notices.push(message)
  })
  await connection.connect()
  try {
    await connection.query('begin isolation level read committed, read write')
    await connection.query('set local client_min_messages = notice')
    const { rows } = await connection.query("select from pg_namespace where nspname = 'fencegate'")
    await connection.query(readFileSync(new URL('schema.sql', import.meta.url), 'utf8'))
    await connection.query('commit')
    return (
      notices.join('\n') ||
      (rows.length > 0 ? 'the schema fencegate is up to date' : 'created the schema fencegate')
    )
  } finally {
    await connection.end()
  }
}

/** What happened, and what to do. */
function explain(error: unknown): string {
  // One for each address of the host
  if (error instanceof AggregateError) return explain(error.errors[0])
  const { message, code } = error as Error & { code?: string }
  const remedies: Record<string, string> = {
    MODULE_NOT_FOUND: 'Install the driver in this folder: npm install pg',
    ECONNREFUSED: 'Does Postgres run at this address?',
    ENOTFOUND: 'Does Postgres run at this address?',
    '28000': 'Name the role in the address: postgres://USER@HOST/DATABASE',
    '42501':
      'Run this as the owner of the database. Other roles need `grant usage on schema fencegate to ROLE`.',
  }
  return [message.split('\n')[0], remedies[code ?? '']].join('\n').trim()
}

const [command, url = process.env['DATABASE_URL'], ...others] = process.argv.slice(2)
const program = findProgram()
if (program !== undefined) {
  runProgram(program)
} else if (command !== 'migrate' || !url || others.length > 0) {
  console.error(usage)
  process.exitCode = 2
} else {
  try {
    if (!/^(postgres(ql)?:\/\/|\/)/.test(url))
      throw new Error('this is no address of a Postgres database: write postgres://USER@HOST/DATABASE')
    console.log(await migrate(url))
  } catch (error) {
    console.error(explain(error))
    process.exitCode = 1
  }
}
