/** Releases the leases that abandoned requests may have got. Others would wait for their whole ttl. */
import { setTimeout as sleep } from 'node:timers/promises'
import { now } from '../lease/clock.ts'
import { isTransient, type LeaseRequest } from './acquisition.ts'

/** How many abandoned requests of a client wait for the end of an outage. */
const MAX_PENDING = 16
const PAUSE = 500

export class Undos {
  readonly #pending = new Set<object>()

  /** @param undo Repeats the request with its nonce, and releases the lease if it gets one. */
  async run({ ttl, once, job }: LeaseRequest, undo: () => Promise<unknown>): Promise<void> {
    const expiry = now() + ttl
    const failsInOutage = () => undo().then(() => false, isTransient)
    // A late undo would hold the lock of a job for a moment, and another client would skip that job.
    if (!(await failsInOutage()) || job || once || this.#pending.size >= MAX_PENDING) return
    this.#pending.add(undo)
    do await sleep(PAUSE, undefined, { ref: false })
    while (this.#pending.has(undo) && now() < expiry && (await failsInOutage()))
    this.#pending.delete(undo)
  }

  close(): void {
    this.#pending.clear()
  }
}
