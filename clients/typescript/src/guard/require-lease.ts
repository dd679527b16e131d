/**
 * The option `requireLease`. Before a transaction commits that the guard has not entered, Postgres checks
 * whether it has written, and whether it has entered a fence.
 *
 * Without a lease and outside a transaction, a cursor or a stream runs in read-only mode. That mode allows
 * writes to temporary tables and, before Postgres 16, to large objects. If a cursor or `copy ... to` makes
 * such a write, the client rolls it back and logs the warning, but cannot throw the error.
 */
import { NoLease, sqlstate } from '../lease/errors.ts'
import type { Call } from './wire.ts'

/** On the pool itself: another copy of this package may have installed its guard. */
const REQUIRES_LEASE = Symbol.for('fencegate.requiresLease')
const NO_FENCE = 'ZN001'

/**
 * Fails if the transaction has written, and holds the lock of none of its tokens. It does not use fencegate's
 * schema, which a replica may lack, and so repeats `token_hash` and `token_lock`.
 */
export const REQUIRE_FENCE: Call = {
  text: `do $$ begin
  if pg_current_xact_id_if_assigned() is null then return; end if;
  perform from pg_locks l, string_to_table(current_setting('fencegate.token', true), ' ') token
    where l.pid = pg_backend_pid() and l.locktype = 'advisory' and l.mode = 'ShareLock'
      and int8send(l.classid::bigint << 32 | l.objid::bigint)
        = substr(sha256(convert_to(token, 'UTF8')), 1, 8);
  if not found then raise sqlstate '${NO_FENCE}' using message = 'fencegate: a write without a token'; end if;
end $$`,
}

/** Replaces a script that cannot be checked. It aborts an open transaction, as a failed script would. */
export const REJECT_SCRIPT: Call = {
  text: `do $$ begin
  raise sqlstate '${NO_FENCE}' using message = 'fencegate: a script without a token';
end $$`,
}

export function markRequiresLease(database: object): void {
  Reflect.defineProperty(database, REQUIRES_LEASE, { value: true })
}

export function requiresLease(database: object): boolean {
  return REQUIRES_LEASE in database
}

/** Returns NoLease for a refusal by REQUIRE_FENCE or for one of these SQLSTATEs, and otherwise the error. */
export function asNoLease(error: Error, states: readonly string[] = []): Error {
  const state = sqlstate(error) ?? ''
  if (states.includes(state)) return new NoLease(error.message, error)
  if (state !== NO_FENCE) return error
  return new NoLease('a transaction has written or locked rows, and was rolled back', error)
}
