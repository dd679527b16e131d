import { within } from './clock.ts'

/** How long a release waits for a commit that is under way. Postgres waits as long. */
const COMMIT_PATIENCE = 500
const INSPECTION_TIMEOUT = 5000

/** A transaction of the program that has entered a lease. Postgres releases no lock before it has ended. */
export interface OpenTransaction {
  /** False after a failure, or a rollback to a savepoint: then only the server knows. */
  isEntered(): boolean
  hasFailed(): boolean
  isDisconnected(): boolean
  /** Returns false if that is not known. */
  hasOnlyRead(): Promise<boolean>
}

/** The open transactions of one lease, as far as the guard has seen them. */
export class OpenTransactions {
  readonly #open = new Set<OpenTransaction>()
  readonly #abandoned = new Set<OpenTransaction>()
  readonly #onEnd: (() => void)[] = []

  get isAnyEntered(): boolean {
    return [...this.#open].some((transaction) => transaction.isEntered())
  }

  /** Whether a broken connection has rolled one back, and no statement has told the program of that. */
  get isAnyAbandoned(): boolean {
    return this.#abandoned.size > 0
  }

  add(transaction: OpenTransaction): void {
    this.#open.add(transaction)
  }

  abandon(transaction: OpenTransaction): void {
    this.delete(transaction)
    this.#abandoned.add(transaction)
  }

  delete(transaction: OpenTransaction): void {
    this.#abandoned.delete(transaction)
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

  /** Returns whether the server has rolled back one that the program has not ended. */
  async haveLostWrites(): Promise<boolean> {
    const hasAnyFailed = () => [...this.#open].some((transaction) => transaction.hasFailed())
    // The program's rollback may be under way.
    if (hasAnyFailed()) await this.endSoon()
    return hasAnyFailed() || this.isAnyAbandoned
  }

  async haveOnlyRead(): Promise<boolean> {
    if (this.isAnyAbandoned) return false
    const answers = Promise.all([...this.#open].map((transaction) => transaction.hasOnlyRead()))
    return (await within(INSPECTION_TIMEOUT, answers, () => [false])).every(Boolean)
  }
}
