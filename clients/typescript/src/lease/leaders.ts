/**
 * The running calls of `lead`. A leader often uses a scheduler that was made outside its work, so the jobs of
 * that scheduler do not inherit its lease.
 */
import { subscribe } from 'node:diagnostics_channel'
import type { ContextLease } from './context-lease.ts'
import { warn } from './errors.ts'

interface Leaders {
  /** The latest lease of each call. It stays after its term, so that leftover jobs are refused. */
  readonly terms: Map<object, { lease: ContextLease; wholeProcess: boolean }>
  leasesOfProcess: readonly ContextLease[]
  /** Undefined before the first client. */
  mayWarn?: boolean
}

/** One for the process: a bundler or a hot reload can load this module twice. */
const leaders = ((globalThis as Record<symbol, Leaders | undefined>)[Symbol.for('fencegate.leaders')] ??= {
  terms: new Map(),
  leasesOfProcess: [],
} as Leaders)

/** Returns the leases of code that has none of its own. */
export function leasesOfProcess(): readonly ContextLease[] {
  return leaders.leasesOfProcess
}

export function beginTerm(call: object, lease: ContextLease, wholeProcess: boolean): void {
  leaders.terms.set(call, { lease, wholeProcess })
  collectLeases()
}

export function resign(call: object): void {
  leaders.terms.delete(call)
  collectLeases()
}

/** Turns the warning on, until the process turns out to be a server: its requests rightly have no lease. */
export function watchWritesWithoutLease(): void {
  if (leaders.mayWarn !== undefined) return
  leaders.mayWarn = true
  subscribe('net.server.socket', () => (leaders.mayWarn = false))
}

/** Warns once of a write without a lease through the pool of a leader. */
export function noteStatementWithoutLease(database: object, isWrite: () => boolean): void {
  if (!leaders.mayWarn) return
  for (const { lease } of leaders.terms.values()) {
    if (lease.database !== database || lease.state !== 'held' || !isWrite()) continue
    leaders.mayWarn = false
    // A server may have accepted its connections before the first client was made.
    if (process.getActiveResourcesInfo().includes('TCPServerWrap')) return
    return warn(
      `a write is not guarded while this process leads "${lease.name}". If it is the leader's, ` +
        'use lease.wrap() or the option wholeProcess of lead(). Otherwise use unguarded()',
    )
  }
}

function collectLeases(): void {
  const terms = [...leaders.terms.values()]
  leaders.leasesOfProcess = terms.filter((term) => term.wholeProcess).map((term) => term.lease)
}
