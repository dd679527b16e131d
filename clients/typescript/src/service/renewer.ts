/** One timer for all leases of the process. It does not keep the process alive, and an exit releases them. */
import { now } from '../lease/clock.ts'
import { unguarded } from '../lease/context.ts'
import { OpenTransactionError, warn } from '../lease/errors.ts'
import type { ExitBatch } from '../lease/grant.ts'
import type { Lease } from '../lease/lease.ts'

/** Often, because timers stop while the machine sleeps. */
const LONGEST_TICK = 250

const leases = new Set<Lease>()
/** The leases whose work has not ended. An exit cuts that work short, whatever its status. */
const working = new WeakSet<Lease>()
let timer: NodeJS.Timeout | undefined
let tick = Infinity
let shortest = Infinity

export function keep(lease: Lease): void {
  if (leases.size === 0) process.on('beforeExit', releaseAll).on('exit', releaseAllAtExit)
  leases.add(lease)
  tickFor(lease.ttl)
}

/** Renewals take turns on one connection, so one that hangs must end in time for the shortest lease. */
export function shortestTtl(): number {
  return shortest
}

function tickFor(ttl: number): void {
  shortest = Math.min(shortest, ttl)
  const needed = Math.min(ttl / 20, LONGEST_TICK)
  if (needed >= tick) return
  tick = needed
  clearInterval(timer)
  timer = unguarded(() => setInterval(renewDue, tick).unref())
}

export function forget(lease: Lease): void {
  if (!leases.delete(lease) || leases.size > 0) return
  process.off('beforeExit', releaseAll).off('exit', releaseAllAtExit)
  clearInterval(timer)
  tick = shortest = Infinity
}

/** Runs the work of a lease. If the process exits before its end, the history says that it failed. */
export async function failAtExit<T>(lease: Lease, work: () => Promise<T>): Promise<T> {
  working.add(lease)
  try {
    return await work()
  } finally {
    working.delete(lease)
  }
}

function renewDue(): void {
  const time = now()
  shortest = Infinity
  for (const lease of leases) tickFor(lease.ttl)
  for (const lease of leases) lease.poll(time)
}

/** The event loop has nothing left to do. */
function releaseAll(): void {
  const batched = collectBatches(process.exitCode).flatMap((batch) => batch.release())
  const others = [...leases].map((lease) => lease.release(endingAtExit(lease, process.exitCode)))
  void Promise.allSettled([...batched, ...others]).then(warnOfUnreleased)
}

function warnOfUnreleased(releases: readonly PromiseSettledResult<unknown>[]): void {
  const errors = releases
    .flatMap((release) => (release.status === 'rejected' ? [release.reason as unknown] : []))
    .filter((error) => !(error instanceof OpenTransactionError))
  if (errors.length === 0) return
  warn(`could not release ${errors.length} leases at the exit, so they must expire: ${String(errors[0])}`)
}

/** After `process.exit` or an uncaught error, nothing can be awaited any more. */
function releaseAllAtExit(code: number): void {
  for (const batch of collectBatches(code)) batch.send()
}

/** Only the leases that no batch can release remain in `leases`. */
function collectBatches(exitCode: unknown): ExitBatch[] {
  return [
    ...new Set([...leases].flatMap((lease) => lease.releaseAtExit(endingAtExit(lease, exitCode)) ?? [])),
  ]
}

function endingAtExit(lease: Lease, exitCode: unknown): { failed: boolean } {
  return { failed: working.has(lease) || Number(exitCode ?? 0) !== 0 }
}
