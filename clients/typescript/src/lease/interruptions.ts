import { sqlstate } from './errors.ts'

const MAX_CAUSE_DEPTH = 5
/** Prisma replaces the errors of a socket by these texts, and keeps no trace of them. */
const PRISMA_TEXTS = new Map([
  ['ECONNRESET', 'Server has closed the connection'],
  ['ECONNREFUSED', "Can't reach database server"],
  ['ENOTFOUND', "Can't reach database server"],
  ['ETIMEDOUT', 'Operation has timed out'],
])

/** The statements under a lease that failed because the server was out of reach, or was restarted. */
export class Interruptions {
  readonly #errors = new WeakSet<object>()
  /** Their messages and SQLSTATEs. An error of the work may quote one instead of naming its cause. */
  readonly #quotes = new Set<string>()
  #hasRecovered = true

  note(error: unknown): void {
    this.#errors.add(Object(error) as object)
    const { code = '' } = Object(error) as { code?: string }
    for (const quote of [messageOf(error), sqlstate(error), PRISMA_TEXTS.get(code)]) {
      if (quote) this.#quotes.add(quote)
    }
    this.#hasRecovered = false
  }

  /** Notes that a statement has succeeded: the work has survived or recorded the earlier failures. */
  noteRecovery(): void {
    this.#hasRecovered = true
  }

  /** Returns whether the work may have failed for one of them. Its error need not show the cause. */
  mayHaveCaused(error: unknown): boolean {
    return !this.#hasRecovered || this.#refersToOne(error, MAX_CAUSE_DEPTH)
  }

  #refersToOne(error: unknown, depth: number): boolean {
    if ([...this.#quotes].some((quote) => messageOf(error).includes(quote))) return true
    if (typeof error !== 'object' || error === null || depth === 0) return false
    const { cause, errors, driverError, original } = error as Record<string, unknown>
    const causes = [cause, errors, driverError, original].flat()
    return this.#errors.has(error) || causes.some((each) => this.#refersToOne(each, depth - 1))
  }
}

function messageOf(error: unknown): string {
  const { message = error } = Object(error) as { message?: unknown }
  return typeof message === 'string' ? message : ''
}
