import { within } from './clock.ts'
import { warn } from './errors.ts'

/** How long a release waits for a commit that is under way. Postgres waits as long. */
const COMMIT_PATIENCE = 500

/** The most that the transactions under a lease have done without a commit. */
export type Access = 'none' | 'read' | 'write'

/** A transaction of the program that has entered a lease. Postgres releases no lock before it has ended. */
export interface OpenTransaction {
  /** False after a failure, or a rollback to a savepoint: then only the server knows. */
  isEntered(): boolean
  hasFailed(): boolean
  isDisconnected(): boolean
  /** Whether a statement is running. */
  isBusy(): boolean
  /** Whether the guard has seen a write that the program has not rolled back. */
  hasWritten(): boolean
}

/**
 * The transactions of one lease that the program has not ended. Postgres judges those that are still open.
 * One that the server has rolled back counts only if the guard has seen it write.
 */
export class OpenTransactions {
  readonly #open = new Set<OpenTransaction>()
  /** Those that had written when their connection broke. No statement has told the program of that. */
  readonly #abandoned = new Set<OpenTransaction>()
  /** Those that began outside the lease, on the pool of another client. */
  readonly #surrounding = new Set<OpenTransaction>()
  readonly #onEnd: (() => void)[] = []
  #countsAborted = false

  get isEmpty(): boolean {
    return this.#open.size === 0 && this.#abandoned.size === 0
  }

  get isAnyEntered(): boolean {
    return [...this.#open].some((transaction) => transaction.isEntered())
  }

  get isAnySurrounding(): boolean {
    return this.#surrounding.size > 0
  }

  /** Whether all of them surround the lease, and can still commit under it. */
  get areAllSurrounding(): boolean {
    const canCommit = (each: OpenTransaction) => this.#surrounding.has(each) && each.isEntered()
    return this.#open.size > 0 && this.#abandoned.size === 0 && [...this.#open].every(canCommit)
  }

  get hasUncommittedWrite(): boolean {
    return this.#writers().length > 0
  }

  /** Whether a write is uncommitted, and no commit can be under way. */
  get hasIdleWrite(): boolean {
    return this.#writers().some((writer) => !writer.isBusy())
  }

  /** Whether the server has rolled back a write. */
  get hasLostWrite(): boolean {
    return this.#writers().some((writer) => writer.hasFailed() || writer.isDisconnected())
  }

  /**
   * Also counts the writes that a failed statement has aborted, as a job or a leader has to. After a plain
   * lock, the program may still handle that error and roll back.
   */
  countAborted(): void {
    this.#countsAborted = true
  }

  add(transaction: OpenTransaction, isSurrounding: boolean): void {
    this.#open.add(transaction)
    if (isSurrounding) this.#surrounding.add(transaction)
  }

  abandon(transaction: OpenTransaction): void {
    this.delete(transaction)
    if (transaction.hasWritten()) this.#abandoned.add(transaction)
  }

  delete(transaction: OpenTransaction): void {
    this.#abandoned.delete(transaction)
    this.#surrounding.delete(transaction)
    this.#open.delete(transaction)
    if (this.#open.size === 0) for (const callback of this.#onEnd.splice(0)) callback()
  }

  /** Calls back as soon as none is open, before the program learns of the last commit. */
  afterEnd(callback: () => void): void {
    if (this.#open.size === 0) callback()
    else this.#onEnd.push(callback)
  }

  /** Returns whether none is open any more after a short wait. */
  endSoon(): Promise<boolean> {
    const end = new Promise<boolean>((resolve) => this.afterEnd(() => resolve(true)))
    return within(COMMIT_PATIENCE, end, () => false)
  }

  /** Waits for a release that has just begun, and returns whether it has closed one of their connections. */
  async areDisconnectedBy(release: Promise<unknown>): Promise<boolean> {
    const open = [...this.#open]
    await release
    // The end of the connection may arrive after the response.
    await this.endSoon()
    return open.some((transaction) => transaction.isDisconnected())
  }

  /** Returns what the work has left behind. `inspect` queries Postgres about the open transactions. */
  async judge(name: string, inspect: () => Promise<Access>): Promise<Access> {
    // A write, a commit or a rollback may be under way.
    if ([...this.#open].some((transaction) => transaction.isBusy())) await this.endSoon()
    if (this.hasLostWrite) return 'write'
    if (this.#open.size === 0) return 'none'
    const access = await inspect().catch((error: unknown) => {
      warn(`could not check a transaction that is still open under the lock "${name}": ${String(error)}`)
    })
    if (access === 'read' || access === 'write') return this.hasLostWrite ? 'write' : access
    // The response to a commit may still be on its way.
    if (this.hasUncommittedWrite) await this.endSoon()
    if (this.hasUncommittedWrite) return 'write'
    return access ?? (this.isAnyEntered ? 'read' : 'none')
  }

  #writers(): OpenTransaction[] {
    return [...this.#open, ...this.#abandoned].filter(
      (transaction) => transaction.hasWritten() && (this.#countsAborted || !transaction.hasFailed()),
    )
  }
}
