/** Where leases come from: Postgres itself, or a gateway. Times are milliseconds of `now()`. */
import type { Waiter } from './line.ts'

export interface Fence {
  readonly name: string
  readonly token: string
}

export interface LeaseRequest {
  /** Sorted, so that two clients never wait for each other. */
  names: readonly string[]
  ttl: number
  label: string
  once: number | undefined
  limit: number | undefined
}

/** How a lease ends, for the history. */
export interface Ending {
  failed?: boolean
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
  /** Returns false if another client has had the lock since. */
  release(ending: Ending): Promise<boolean>
  /** Sends the release without waiting for anything, if it can: the process is about to end. */
  releaseAtExit?(ending: Ending): void
}

export interface LeaseProvider {
  /** Waits for the locks, and throws LockHeld after `waiter.remaining`. An abort leaves none of them held. */
  acquire(request: LeaseRequest, waiter: Waiter): Promise<Grant>
  /** Returns whether this is the fence's current token. */
  isCurrent(fence: Fence): Promise<boolean>
  close(): Promise<void>
}

/** For how long a waiter goes on without an answer from a server that has answered before. It may restart. */
export const LONGEST_SILENCE = 60_000

/** Returns whether the text has the form of one token. */
export function isToken(text: string): boolean {
  const number = /^([1-9]\d{0,18})-[0-9a-f]{32}$/.exec(text)?.[1]
  return number !== undefined && BigInt(number) < 2n ** 63n
}
