/** Repeats the releases that fail in an outage. Otherwise the next holder would wait for the whole ttl. */
import { setTimeout as sleep } from 'node:timers/promises'
import { now } from '../lease/clock.ts'
import { unguarded } from '../lease/context.ts'
import type { Ending, Grant } from '../lease/grant.ts'

const FIRST_BACKOFF = 100
const MAX_BACKOFF = 1000

export class Releaser {
  /** The first tries that are under way. */
  readonly #sending = new Set<Promise<unknown>>()
  readonly #isTransient: (error: unknown) => boolean
  #closing = new AbortController()

  constructor(isTransient: (error: unknown) => boolean) {
    this.#isTransient = isTransient
  }

  /** Returns the grant with a release that goes on in the background after a transient error. */
  repeating(original: Grant): Grant {
    const grant = releasingOnce(original)
    let { deadline } = grant
    return {
      ...grant,
      renew: async (timeout) => {
        const renewed = await grant.renew(timeout)
        deadline = renewed?.deadline ?? deadline
        return renewed
      },
      release: (ending) => {
        const released = grant.release(ending)
        const sending = released
          .catch((error: unknown) => {
            if (this.#isTransient(error)) void unguarded(() => this.#repeat(grant, ending, deadline))
          })
          .finally(() => this.#sending.delete(sending))
        this.#sending.add(sending)
        return released
      },
    }
  }

  /** Waits for the first tries, and gives the repetitions up. */
  async close(): Promise<void> {
    await Promise.all(this.#sending)
    this.#closing.abort()
    this.#closing = new AbortController()
  }

  /** After its deadline a lease keeps no client waiting. The pauses do not keep the process alive. */
  async #repeat(grant: Grant, ending: Ending, deadline: number): Promise<void> {
    const { signal } = this.#closing
    for (let backoff = FIRST_BACKOFF; now() < deadline; backoff = Math.min(2 * backoff, MAX_BACKOFF)) {
      await sleep(backoff, undefined, { ref: false })
      if (signal.aborted) break
      try {
        await grant.release(ending)
        break
      } catch (error) {
        if (!this.#isTransient(error)) break
      }
    }
  }
}

/**
 * Returns the grant with a release that keeps its result. The work may release its lease before its end does,
 * and the server would answer the second release as if the lease was lost.
 */
function releasingOnce(grant: Grant): Grant {
  let released: Promise<boolean> | undefined
  return {
    ...grant,
    release: (ending) =>
      (released ??= grant.release(ending).catch((error: unknown) => {
        released = undefined
        throw error
      })),
  }
}
