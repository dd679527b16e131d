/** Installs or upgrades the schema fencegate, with the script in this package. */
import type { Connections } from '../connection/pool.ts'
import type { Notice } from '../drivers.ts'
import { printable, sqlstate, warn } from '../lease/errors.ts'

export const OWNER_REMEDY =
  'Run this as the owner of the database. Other roles need `grant usage on schema fencegate to ROLE`.'

/** All commands of one script share a transaction. postgres.js would reject a `begin`. */
const SETTINGS = `set transaction isolation level read committed, read write;
  set local client_min_messages = notice;`

/** For a driver that hides the server's warnings. */
const WARNINGS = `select json_agg(warning)::text from (
  select fencegate.setup_warnings()
  union all
  select format('%s keeps the triggers of an earlier version, which stale writes can get past. '
                'As its owner, run: call fencegate.renew_protections()', relation)
    from fencegate.outdated_protections()) found(warning)`

export interface Migration {
  /** What an administrator still has to do. */
  warnings: string[]
  /** Why the script has changed nothing, if that is so. */
  skipReason: string | undefined
}

/** Migrates on the client's own connections. Emits the server's warnings, and returns them. */
export async function migrate(connections: Connections): Promise<string[]> {
  const migration = await runMigration((text) => connections.runScript(text)).catch((cause: unknown) => {
    if (sqlstate(cause) !== '42501') throw cause
    throw new Error(`could not migrate: ${(cause as Error).message}. ${OWNER_REMEDY}`, { cause })
  })
  const warnings = connections.seesWarnings ? migration.warnings : await queryWarnings(connections)
  for (const warning of warnings) warn(warning)
  return warnings
}

/** The script takes its own lock, and never downgrades. */
export async function runMigration(runScript: (text: string) => Promise<Notice[]>): Promise<Migration> {
  const { SCHEMA } = await import('./schema.js')
  const notices = await runScript(`${SETTINGS}\n${SCHEMA}`)
  // The script renews only the protections whose tables it can lock at once. The procedure waits for the
  // others, and names those that are left.
  const ofScript = warningsIn(notices).filter((warning) => !warning.includes('renew_protections'))
  const ofRenewal = warningsIn(await runScript('call fencegate.renew_protections()'))
  const skipReason = notices.find((notice) => !isWarning(notice))?.message
  return { warnings: [...ofScript, ...ofRenewal], skipReason }
}

function warningsIn(notices: readonly Notice[]): string[] {
  return notices
    .filter(isWarning)
    .map(({ message, hint }) => printable(message) + (hint ? `\n${printable(hint)}` : ''))
}

/** The severity is in the server's language, but the class of the code is not. */
function isWarning({ code }: Notice): boolean {
  return code.startsWith('01')
}

async function queryWarnings(connections: Connections): Promise<string[]> {
  const { row } = await connections.queryWithRetry({ text: WARNINGS, values: [], lane: 'acquire' })
  return typeof row[0] === 'string' ? (JSON.parse(row[0]) as string[]).map(printable) : []
}
