/** `npx fencegate migrate` */
import { runMigration } from '../client/migration.ts'
import type { Notice } from '../drivers.ts'
import { printable } from '../lease/errors.ts'
import type { Connection } from './reports.ts'

export async function migrate(connection: Connection): Promise<void> {
  const { rows } = await connection.query("select from pg_namespace where nspname = 'fencegate'")
  const notices: Notice[] = []
  connection.on('notice', (notice) => notices.push(notice))
  const { warnings, skipReason } = await runMigration(async (text) => {
    await connection.query(text)
    return notices.splice(0)
  })
  for (const warning of warnings) console.error(`warning: ${warning}`)
  const done = rows.length > 0 ? 'the schema fencegate is up to date' : 'created the schema fencegate'
  console.log(skipReason === undefined ? done : printable(skipReason))
}
