/** Jobs that may be skipped: `once` and `onceFor`. */
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { debuglog } from 'node:util'
import { now } from '../lease/clock.ts'
import { ignore, LeaseLost, LockHeld, warn } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'
import { isTransient, JobSkipped, type SkipReason } from '../service/acquisition.ts'
import { hold, type Work } from './jobs.ts'

/** For how long a job waits for a server that is out of reach. A skip would lose the run. */
export const MAX_OUTAGE = 30_000
const OUTAGE_PAUSE = 500

const log = debuglog('fencegate')

/** The result of `once` and `onceFor`. An older schema or gateway gives no `reason` for a skip. */
export type Once<T> =
  { ran: true; value: T; reason?: undefined } | { ran: false; value?: undefined; reason?: SkipReason }

export interface Job {
  name: string
  /** Waits for a holder for at most `wait`. With the same nonce, it finds a lease whose response was lost. */
  acquire(nonce: string, wait: number): Promise<Lease>
  wait: number
  maxOutage: number
  signal: AbortSignal | undefined
}

/** Calls `run` with the job's lease, or logs why the job is skipped. */
export async function runOrSkip<T>(job: Job, run: (lease: Lease) => Promise<T>): Promise<Once<T>> {
  const lease = await acquireThroughOutage(job)
  if (!(lease instanceof JobSkipped)) return { ran: true, value: await run(lease) }
  const { reason, message, detail, isFinal } = lease
  if (job.wait > 0 && !isFinal) throw new LockHeld([job.name], undefined, `${detail}. Try again later`)
  if (reason === 'failed' || reason === 'superseded') warn(message)
  else log('%s', message)
  return { ran: false, ...(reason && { reason }) }
}

/** Runs the work for a scheduled time. Throws an error if it returns, and no success is stored. */
export async function holdScheduledRun<T>(lease: Lease, work: Work<T>): Promise<T> {
  let returned: { value: T } | undefined
  try {
    const value = await hold(lease, async () => {
      returned = { value: await work(lease) }
      // Work that was told to stop has failed, so the caller has to know that it needs another try.
      lease.signal.throwIfAborted()
      return returned.value
    })
    if (lease.hasCalledComplete) await verifyCompletion(lease)
    return value
  } catch (error) {
    // After `lease.complete`, it does not matter how the lease ends.
    if (returned && error instanceof LeaseLost && (await lease.hasSucceeded())) return returned.value
    throw error
  }
}

/** Throws unless the transaction in which the work has called `complete` is known to have committed. */
async function verifyCompletion(lease: Lease): Promise<void> {
  const hasSucceeded = await lease.hasSucceeded()
  if (hasSucceeded) return
  const called = `job "${lease.name}" called complete, but`
  throw hasSucceeded === false
    ? new TypeError(`${called} that transaction did not commit: commit it before the work returns`)
    : new Error(`${called} no server confirmed the commit: retry the job, which is skipped if done`)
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
