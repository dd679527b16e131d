/** Holds one fence for `share`, and runs its work until the fence must move or is lost. */
import { setTimeout as sleep } from 'node:timers/promises'
import { inspect } from 'node:util'
import type { Semaphore } from '../connection/semaphore.ts'
import { now } from '../lease/clock.ts'
import { ignore, LeaseLost, LockHeld, warn } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'
import { warnOfReturnedWork } from '../lease/work.ts'
import { hold, type Election, type Work } from './jobs.ts'

/** Between two calls of work that returns, and after its first failure. */
const PAUSE = 1000

/**
 * The pause after a failure. The fence does not count toward the quota meanwhile: it is free, so another
 * member could count it, too, and then no member would have room for a healthy fence.
 */
export interface Backoff {
  pause: number
  until: number
}

export interface OwnerSettings {
  /** Does not wait for another holder. */
  acquire(name: string, signal: AbortSignal): Promise<Lease>
  work: Work<unknown>
  ttl: number
  election: Omit<Election, 'acquire'>
  acquisitions: Semaphore
  backoffs: Map<string, Backoff>
}

export class Owner {
  readonly #name: string
  readonly #settings: OwnerSettings
  readonly #stop = new AbortController()
  /** Undefined before the acquisition, and after the release. */
  #lease: Lease | undefined
  #hasEnded = false
  readonly #retryEndsAt: number

  constructor(name: string, settings: OwnerSettings) {
    this.#name = name
    this.#settings = settings
    this.#retryEndsAt = settings.backoffs.has(name) ? now() + settings.ttl : -Infinity
  }

  /** True also during the release after a failure. A new owner would retry before the pause. */
  get isActive(): boolean {
    return !this.#hasEnded && !this.#lease?.ownSignal.aborted
  }

  /** Whether the last attempt has failed, and this one has not yet lasted for a ttl. */
  get isRetry(): boolean {
    return now() < this.#retryEndsAt
  }

  /** Tells the work to stop. It has a ttl for its last writes. */
  stop(): void {
    this.#stop.abort(new DOMException(`this worker gives the lock "${this.#name}" up`, 'AbortError'))
    this.#lease?.handOver(this.#stop.signal.reason)
  }

  /** Never throws: the failure of one fence must not stop the others. */
  async run(): Promise<void> {
    const { ttl, backoffs } = this.#settings
    const began = now()
    const last = backoffs.get(this.#name)
    backoffs.delete(this.#name)
    try {
      await this.#attempt()
    } catch (error) {
      const pause = last && now() - began <= ttl ? Math.max(PAUSE, Math.min(2 * last.pause, ttl)) : PAUSE
      backoffs.set(this.#name, { pause, until: now() + pause })
      const next = this.#stop.signal.aborted ? '' : `, and restarts in ${pause} ms`
      warn(`the work for "${this.#name}" has failed${next}`, inspect(error))
    }
    this.#hasEnded = true
  }

  /** Throws if the work has failed. After a loss or an outage it returns, and the next poll decides. */
  async #attempt(): Promise<void> {
    const lease = await this.#acquire()
    if (!lease) return
    this.#lease = lease
    if (this.#stop.signal.aborted) this.stop()
    let isOutage = false
    try {
      await hold(lease, () =>
        this.#repeatWork(lease).catch(async (error: unknown) => {
          isOutage = await this.#isOutage(lease, error)
          throw error
        }),
      )
    } catch (error) {
      if (!isOutage && lease.state !== 'lost' && !(lease.ownSignal.reason instanceof LeaseLost)) throw error
      this.#warnOfInterruption(error)
    } finally {
      this.#lease = undefined
    }
  }

  async #acquire(): Promise<Lease | undefined> {
    const { acquisitions, election } = this.#settings
    const { signal } = this.#stop
    await acquisitions.enter()
    try {
      return await this.#settings.acquire(this.#name, signal)
    } catch (error) {
      // Another member may have been faster.
      if (signal.aborted || error instanceof LockHeld) return undefined
      if (!election.isTransient(error)) throw error
      this.#warnOfInterruption(error)
      return undefined
    } finally {
      acquisitions.leave()
    }
  }

  async #repeatWork(lease: Lease): Promise<void> {
    const { signal } = lease
    const { work } = this.#settings
    try {
      while (!isOver(lease)) {
        warnOfReturnedWork(await work(lease))
        await sleep(PAUSE, undefined, { signal }).catch(ignore)
      }
      signal.throwIfAborted()
    } catch (error) {
      if (!isCausedBy(error, this.#stop.signal)) throw error
    }
    lease.transactions.countAborted()
  }

  /** Only the client's own servers count. The outage of a tenant's server is a failure of its work. */
  async #isOutage(lease: Lease, error: unknown): Promise<boolean> {
    if (lease.interruptions.mayHaveCaused(error)) return true
    return !isOver(lease) && !(await this.#settings.election.isHealthy(lease))
  }

  #warnOfInterruption(error: unknown): void {
    warn(`the work for "${this.#name}" was interrupted: ${String(error)}`)
  }
}

/** A late renewal may save the lease, but its signal stays aborted. So the work needs a new lease. */
function isOver(lease: Lease): boolean {
  return lease.isOver || lease.ownSignal.aborted
}

/** `fetch` throws the reason of its signal. Node's own functions throw an error with that cause. */
function isCausedBy(error: unknown, signal: AbortSignal): boolean {
  return signal.aborted && (error === signal.reason || (Object(error) as Error).cause === signal.reason)
}
