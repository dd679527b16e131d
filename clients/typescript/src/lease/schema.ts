/** Which schema the client needs. */

/** The oldest `fencegate.revision()` that has all that this client uses. The shipped script may be newer. */
export const MIN_SCHEMA_REVISION = 77

/** For the application's connections. It reads the function: a failed call would abort a transaction. */
export const HAS_MIN_REVISION: string = `exists (select from pg_catalog.pg_proc
  where pronamespace = to_regnamespace('fencegate') and proname = 'revision'
    and substring(prosrc from '[0-9]+')::numeric >= ${MIN_SCHEMA_REVISION})`

const OBJECT_NOT_IN_PREREQUISITE_STATE = '55000'

/** @param cause The server's error, if the schema lacks a function or a view, or does not exist. */
export function oldSchema(cause?: unknown): Error {
  const message = "the database lacks fencegate's functions, or has old ones: run `npx fencegate migrate`"
  if (cause) return new Error(message, { cause })
  // An error without a SQLSTATE would count as a lost response.
  return Object.assign(new Error(message), { code: OBJECT_NOT_IN_PREREQUISITE_STATE })
}
