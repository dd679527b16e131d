/** Runs work under a lease: once with `hold`, and again after every loss with `lead`. */
import { setTimeout as sleep } from 'node:timers/promises'
import { ignore, isLostAnswer, isOutage, LeaseLost, warn } from './errors.ts'
import { GatewayError } from './gateway/http.ts'
import type { Lease } from './lease.ts'

/** Between the tries of a candidate whose server is out of reach. */
const OUTAGE_PAUSE = 1000

export type Work<T> = (lease: Lease) => Promise<T> | T

/** Runs `work` with guarded writes, then releases the lease. */
export async function hold<T>(lease: Lease, work: Work<T>): Promise<T> {
  const [outcome] = await Promise.allSettled([lease.wrap(async () => work(lease))()])
  const wasHeld = await lease.release({ failed: outcome.status === 'rejected' }).catch((error: unknown) => {
    const wasTransactionOpen = error instanceof TypeError
    if (wasTransactionOpen && outcome.status === 'fulfilled') throw error
    if (!wasTransactionOpen) {
      warn(`could not release the lock "${lease.name}", which ends with its ttl: ${String(error)}`)
    }
    return !lease.signal.aborted
  })
  const error: unknown = outcome.status === 'rejected' ? outcome.reason : undefined
  // Whatever `work` found out without the lock may be wrong, so this hides its other errors.
  if (!wasHeld)
    throw error instanceof LeaseLost ? error : new LeaseLost(`the lock "${lease.name}" was lost`, error)
  if (outcome.status === 'rejected') throw error
  return outcome.value
}

/** Runs `work` under one lease after the other, until it ends by itself or `signal` is aborted. */
export async function lead<T>(
  acquire: () => Promise<Lease>,
  work: Work<T>,
  signal?: AbortSignal,
): Promise<T | undefined> {
  for (;;) {
    const lease = await standFor(acquire, signal)
    if (!lease) return undefined
    const term = await serve(lease, work, signal)
    if (term) return term.value
    if (signal?.aborted) return undefined
    warn(`the leader of "${lease.name}" lost its lock or its server, and stands again`)
    if (!lease.isLost) await pause(signal)
  }
}

/** Returns undefined if the work was told to stop, or has failed because the server was out of reach. */
async function serve<T>(
  lease: Lease,
  work: Work<T>,
  signal?: AbortSignal,
): Promise<{ value: T } | undefined> {
  const stop = () => lease.stop(signal?.reason)
  if (signal?.aborted) stop()
  signal?.addEventListener('abort', stop)
  // A leader keeps the process alive, as a candidate does.
  const keepAlive = setInterval(ignore, 2 ** 31 - 1)
  let wasCutShort = false
  try {
    return await hold(lease, async () => {
      try {
        const value = await work(lease)
        return lease.signal.aborted ? undefined : { value }
      } catch (error) {
        // A leader that was asked to stop has not failed.
        if (signal?.aborted) return undefined
        // While the server is down, a renewal fails, too.
        wasCutShort =
          lease.signal.aborted || lease.wasInterrupted || isOutage(error) || !(await lease.renew())
        throw error
      }
    })
  } catch (error) {
    if (!wasCutShort && !lease.isLost) throw error
    return undefined
  } finally {
    clearInterval(keepAlive)
    signal?.removeEventListener('abort', stop)
  }
}

/** Waits for the lease, also through an outage. Returns undefined once `signal` is aborted. */
async function standFor(acquire: () => Promise<Lease>, signal?: AbortSignal): Promise<Lease | undefined> {
  for (let tries = 0; !signal?.aborted; tries++) {
    try {
      return await acquire()
    } catch (error) {
      if (signal?.aborted) break
      if (error instanceof GatewayError ? !error.retryable : !isLostAnswer(error)) throw error
      if (tries === 0) warn(`a candidate for leadership gets no answer, and goes on trying: ${String(error)}`)
      await pause(signal)
    }
  }
  return undefined
}

function pause(signal?: AbortSignal): Promise<void> {
  return sleep(OUTAGE_PAUSE, undefined, { signal }).catch(ignore)
}
