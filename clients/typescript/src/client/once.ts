/** Jobs that may be skipped: `once` and `onceFor`. */
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { debuglog } from 'node:util'
import { now } from '../lease/clock.ts'
import { ignore, LockHeld, warn } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'
import { isTransient, JobSkipped, type SkipReason } from '../service/acquisition.ts'
import { OUTAGE_PAUSE } from '../service/verdict.ts'

const log = debuglog('fencegate')

/**
 * The result of `once` and `onceFor`. If the work ran here, `value` is what it returned. Otherwise `reason`
 * says why the job was skipped, unless the lookup of that has failed.
 */
export type Once<T> =
  { ran: true; value: T; reason?: undefined } | { ran: false; value?: undefined; reason?: SkipReason }

export interface Job {
  name: string
  /** Waits for a holder for at most `wait`. With the same nonce, it finds a lease whose response was lost. */
  acquire(nonce: string, wait: number): Promise<Lease>
  /** Returns whether a request of this call may hold the lock, although no retry has found its lease. */
  mayHoldUnknowingly(): Promise<boolean>
  wait: number
  maxOutage: number
  signal: AbortSignal | undefined
}

/** Calls `run` with the job's lease, or logs why the job is skipped. */
export async function runOrSkip<T>(job: Job, run: (lease: Lease) => Promise<T>): Promise<Once<T>> {
  const lease = await acquireThroughOutage(job)
  if (!(lease instanceof JobSkipped)) return { ran: true, value: await run(lease) }
  const { reason, message, detail, isFinal, isBlocked } = lease
  if (job.wait > 0 && !isFinal) throw new LockHeld([job.name], undefined, `${detail}. Try again later`)
  if (!isFinal && (await job.mayHoldUnknowingly())) {
    throw new Error(
      `the job "${job.name}" has not run here: a request for its lock got no answer, and may still hold it. ` +
        'Retry the job after its ttl',
    )
  }
  if (isBlocked || reason === 'failed' || reason === 'superseded') warn(message)
  else log('%s', message)
  return { ran: false, ...(reason && { reason }) }
}

async function acquireThroughOutage(job: Job): Promise<Lease | JobSkipped> {
  const nonce = randomUUID()
  const endOfWait = now() + job.wait
  const deadline = endOfWait + job.maxOutage
  for (;;) {
    try {
      return await job.acquire(nonce, Math.max(endOfWait - now(), 0))
    } catch (error) {
      if (error instanceof JobSkipped) return error
      job.signal?.throwIfAborted()
      // A wrong argument has no SQLSTATE, just like a broken connection.
      if (error instanceof TypeError || error instanceof RangeError || error instanceof LockHeld) throw error
      if (!isTransient(error) || now() >= deadline) throw error
      await sleep(Math.min(OUTAGE_PAUSE, deadline - now()), undefined, { signal: job.signal }).catch(ignore)
    }
  }
}
