/** Where leases come from: Postgres itself, or a gateway. */
import { GatewayError } from '../connection/http.ts'
import { isLostAnswer, LockHeld, printable } from '../lease/errors.ts'
import type { Grant } from '../lease/grant.ts'
import type { Fence } from '../lease/token.ts'
import type { Holder } from './holder.ts'
import type { Waiter } from './waiter.ts'

export interface LeaseRequest {
  /** Sorted, so that two clients never wait for each other. */
  names: readonly string[]
  ttl: number
  label: string
  once: number | undefined
  limit: number | undefined
  /** Set by `once` and `onceFor`. They get JobSkipped in place of LockHeld, and may repeat the request. */
  job?: { nonce: string; scheduledTime?: string; backfill?: boolean; exactlyOnce?: boolean } | undefined
}

/**
 * Why a job was skipped:
 *
 * - `done`: a run has succeeded for this time, or in this period.
 * - `superseded`: a later time has succeeded, and this time has not.
 * - `running`: another client holds the lock.
 * - `failed`: the run of `once` that started in this period did not succeed.
 */
export type SkipReason = 'done' | 'superseded' | 'running' | 'failed'

const SKIP_REASONS: readonly SkipReason[] = ['done', 'superseded', 'running', 'failed']

/** A job did not get its lock. The client returns that as a result. */
export class JobSkipped extends Error {
  readonly reason: SkipReason | undefined
  readonly detail: string
  /** The scheduled time is still due, and the holder does not run it. */
  readonly isBlocked: boolean

  /** There is no reason if its lookup has failed, here or in a gateway. */
  constructor(names: readonly string[], reason?: unknown, detail?: unknown, isBlocked = false) {
    const known = SKIP_REASONS.find((each) => each === reason)
    // The detail has the label of another client.
    const text = printable(
      typeof detail === 'string' && reason ? detail : `"${names.join(', ')}" is not free`,
    )
    super(`skipped a run: ${text}`)
    this.reason = known
    this.detail = text
    this.isBlocked = isBlocked
  }

  /** Whether waiting for a run elsewhere would change nothing. */
  get isFinal(): boolean {
    return this.reason !== undefined && this.reason !== 'running'
  }
}

/** The arguments of `fencegate.share`. */
export interface ShareRequest {
  slot: string
  total: number
  held: number
  candidates: readonly string[]
  sitsOut: boolean
}

export interface ShareAdvice {
  /** How many fences the member should hold. Null while its slot does not count. */
  quota: number | null
  /** The candidates that it should acquire. */
  free: readonly string[]
}

export interface LeaseProvider {
  /** Waits for the locks, and throws LockHeld after `waiter.remaining`. An abort leaves none of them held. */
  acquire(request: LeaseRequest, waiter: Waiter): Promise<Grant>
  holder(name: string): Promise<Holder | undefined>
  share(request: ShareRequest): Promise<ShareAdvice>
  /** Returns whether an acquisition since then may have been granted, although its caller got no lease. */
  hasLostAnswerSince(time: number): boolean
  /** Returns whether this is the fence's current token. */
  isCurrent(fence: Fence): Promise<boolean>
  close(): Promise<void>
}

/** For how long a waiter goes on without an answer from a server that has answered before. It may restart. */
export const LONGEST_SILENCE = 60_000

/** Returns whether a request of either provider failed for an outage, and may succeed later. */
export function isTransient(error: unknown): boolean {
  return error instanceof GatewayError ? error.retryable : isLostAnswer(error)
}

/** Returns the error for the end of a wait. It names the holders that have a label. */
export function heldBy(names: readonly string[], labels: readonly unknown[]): LockHeld {
  // The quoting keeps another client's control characters out of logs and terminals.
  const quoted = [...new Set(labels)].filter(Boolean).map((label) => JSON.stringify(label))
  return new LockHeld(names, undefined, quoted.length > 0 ? `held by ${quoted.join(', ')}` : undefined)
}
