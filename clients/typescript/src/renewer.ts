/** One timer for all leases of the process. It does not keep the process alive, and an exit releases them. */
import { now } from './clock.ts'
import { unguarded } from './context.ts'
import { ignore } from './errors.ts'
import type { Lease } from './lease.ts'

/** Often, because timers stop while the machine sleeps. */
const LONGEST_TICK = 250

const leases = new Set<Lease>()
let timer: NodeJS.Timeout | undefined
let tick = Infinity

export function keep(lease: Lease, ttl: number): void {
  if (leases.size === 0) process.on('beforeExit', releaseAll).on('exit', releaseAllAtExit)
  leases.add(lease)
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
  tick = Infinity
}

function renewDue(): void {
  const time = now()
  for (const lease of leases) lease.look(time)
}

/** The event loop has nothing left to do. */
function releaseAll(): void {
  for (const lease of leases) lease.release({ failed: hasFailed(process.exitCode) }).catch(ignore)
}

/** After `process.exit` or an uncaught error, nothing can be awaited any more. */
function releaseAllAtExit(code: number): void {
  for (const lease of leases) lease.releaseAtExit({ failed: hasFailed(code) })
}

function hasFailed(exitCode: unknown): boolean {
  return Number(exitCode ?? 0) !== 0
}
