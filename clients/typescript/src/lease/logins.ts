/**
 * The logins that have worked, by the program's pool. If Postgres rejects such a login, its password may just
 * be rotating. A login that has never worked is a mistake in the settings. A login that the driver aborts has
 * no SQLSTATE, so `lead` logs a warning and keeps trying.
 */
import { sqlstate } from './errors.ts'

const accepted = new WeakSet<object>()

export function noteLogin(pool: object): void {
  accepted.add(pool)
}

/** Returns whether Postgres has rejected a login that it had accepted before. */
export function isLoginOutage(pool: object | undefined, error: unknown): boolean {
  return pool !== undefined && accepted.has(pool) && /^28/.test(sqlstate(error) ?? '')
}
