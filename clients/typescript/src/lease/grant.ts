/** What a lease needs of the service that granted it. Times are milliseconds of `now()`. */
import type { Fence } from './token.ts'

/** How a lease ends, for the history. */
export interface Ending {
  failed?: boolean
  /** The work never began, so `once` reserves nothing. */
  unused?: boolean
}

/** What the client has seen of a scheduled run whose work has returned. */
export interface RunReport {
  /** The work was told to stop, or has not committed its writes. */
  failed: boolean
  calledComplete: boolean
  /** Transactions that have only read are open. They stay connected, and the caller releases after them. */
  hasReaders: boolean
}

/** A row of `fencegate.end_run`. */
export interface Verdict {
  hasSucceeded: boolean
  reason: string
  detail: string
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
  /** Returns false if another client has had the lock since. */
  release(ending: Ending): Promise<boolean>
  /** Ends a run of `onceFor` through a gateway. An old one may have no verdict. */
  endRun?(report: RunReport): Promise<Verdict | undefined>
  /** Sends the release without waiting for anything, if it can: the process is about to end. */
  releaseAtExit?(ending: Ending): void
}
