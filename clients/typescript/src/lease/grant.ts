/** What a lease needs of the service that granted it. Times are milliseconds of `now()`. */
import type { Fence } from './token.ts'

/** How a lease ends, for the history. */
export interface Ending {
  failed?: boolean
  /** With `failed`: the work has returned after `complete`, so its caller waits to learn the outcome. */
  isAwaited?: boolean
  /** The work never began, so `once` reserves nothing. */
  unused?: boolean
}

/** A lease as its provider has granted it. */
export interface Grant {
  readonly fences: readonly Fence[]
  /** When another client may get the lock. Infinity if fencegate does not renew it. */
  readonly deadline: number
  /** Whether another process renews and releases it. */
  readonly isAdopted?: boolean
  /** Returns the new deadline, or undefined if the lease is over. Throws if that is not known. */
  renew(timeout: number): Promise<number | undefined>
  /** Returns false if another client has had the lock since, or a run's success was not stored. */
  release(ending: Ending): Promise<boolean>
  /** For a run of `onceFor`, after its release: whether its success is stored. Undefined if not known. */
  hasSucceeded?(): Promise<boolean | undefined>
  /** Sends the release without waiting for anything, if it can: the process is about to end. */
  releaseAtExit?(ending: Ending): void
}
