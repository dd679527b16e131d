const MAX_CAUSE_DEPTH = 5

/** The statements under a lease that failed because the server was out of reach, or was restarted. */
export class Interruptions {
  readonly #errors = new WeakSet<object>()
  #hasRecovered = true

  note(error: unknown): void {
    this.#errors.add(Object(error) as object)
    this.#hasRecovered = false
  }

  /** Notes that a statement has succeeded, so the work has survived the earlier failures. */
  noteRecovery(): void {
    this.#hasRecovered = true
  }

  /** Returns whether the work may have failed for one of them. Its error need not show the cause. */
  mayHaveCaused(error: unknown): boolean {
    return !this.#hasRecovered || this.#isOrWraps(error, MAX_CAUSE_DEPTH)
  }

  #isOrWraps(error: unknown, depth: number): boolean {
    if (typeof error !== 'object' || error === null || depth === 0) return false
    const { cause, errors, driverError, original } = error as Record<string, unknown>
    const causes = [cause, errors, driverError, original].flat()
    return this.#errors.has(error) || causes.some((each) => this.#isOrWraps(each, depth - 1))
  }
}
