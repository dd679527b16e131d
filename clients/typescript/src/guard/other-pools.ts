/** A lease guards only the pool of its own client. Another client's pool looks just as safe, so it warns. */
import { currentLeases } from '../lease/context.ts'
import { warn } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'
import { classify } from './statement.ts'

const warned = new WeakSet<object>()

/** Warns once for each pool if a current lease is not among those that guard the statement. */
export function warnOfOtherPool(pool: object, text: unknown, guarding: readonly Lease[]): void {
  if (warned.has(pool)) return
  // The pool's own client may have adopted the token.
  const guards = (lease: Lease) =>
    lease.database === pool || lease.hasCalledEnter || guarding.some(({ token }) => token === lease.token)
  const lease = currentLeases().find((lease) => lease.state !== 'released' && !guards(lease))
  // `lease.enter` may still follow a `begin`.
  if (!lease || (typeof text === 'string' && classify(text).kind === 'control')) return
  warned.add(pool)
  warn(
    `the lock "${lease.name}" does not guard a statement that goes through the pool of another client. ` +
      "Use the pool of the lock's client, or lease.enter(). If it needs no guard, use unguarded()",
  )
}
