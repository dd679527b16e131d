/** What a lease needs of the service that granted it. Times are milliseconds of `now()`. */
import { now } from './clock.ts'
import type { Fence } from './token.ts'

/** A lease is renewed after this share of its ttl. The rest is left for retries. */
const RENEW_AFTER_SHARE = 1 / 3
const MIN_RENEWAL_TIMEOUT = 1000
const MAX_RENEWAL_TIMEOUT = 10_000

/** How a lease ends, for the history. */
export interface Ending {
  failed?: boolean
  /** The work never began, so `once` reserves nothing. */
  unused?: boolean
}

/** What the client has seen of a run of `once` or `onceFor` whose work has returned. */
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

/** What a grant or a renewal promises. */
export interface Term {
  /** A lock service may grant another one than was requested. */
  readonly ttl: number
  /** When another client may get the lock. */
  readonly deadline: number
}

/** The term of a lease that fencegate does not renew. */
export const ENDLESS: Term = { ttl: Infinity, deadline: Infinity }

/** A lease as its provider has granted it. */
export interface Grant extends Term {
  readonly fences: readonly Fence[]
  /** Whether another process renews and releases it. */
  readonly isAdopted?: boolean
  /** Whether `fencegate run` holds one of its fences, and so decides how the run ends. */
  readonly hasOuterFence?: boolean
  /** Returns the new term, or undefined if the lease is over. Throws if that is not known. */
  renew(timeout: number): Promise<Term | undefined>
  /** Returns false if another client has had the lock since. */
  release(ending: Ending): Promise<boolean>
  /** Ends a run through a gateway. Returns undefined if the response has no verdict. */
  endRun?(report: RunReport): Promise<Verdict | undefined>
  /** Adds the release to the batch of its client, and returns that batch. */
  releaseAtExit?(ending: Ending): ExitBatch
}

/** The releases of a client whose process is about to end. */
export interface ExitBatch {
  /** Sends them, and returns a promise for each fence. */
  release(): Promise<unknown>[]
  /** Sends them without waiting for anything, if it can. */
  send(): void
}

/** Returns whether a new grant needs a renewal already. Its ttl counts from before the request. */
export function isDue({ ttl, deadline }: Term): boolean {
  return deadline - now() < ttl * (1 - RENEW_AFTER_SHARE)
}

/** Returns when to renew a term that has just arrived. */
export function nextRenewal({ deadline }: Term): number {
  const time = now()
  return time + (deadline - time) * RENEW_AFTER_SHARE
}

/** A renewal that hangs has to leave time for another one. */
export function renewalTimeout(ttl: number): number {
  return Math.min(Math.max(ttl / 4, MIN_RENEWAL_TIMEOUT), MAX_RENEWAL_TIMEOUT)
}
