/**
 * A statement of the program. Its text never says whether it writes: it only chooses how the statement is
 * guarded, and names the few statements that change no data and cannot follow `enter`.
 */
import type { Connection } from './wire.ts'

/** What node-postgres has in its queue: a `Query`, a cursor, a stream of rows, or a COPY stream. */
export interface Submittable {
  readonly text?: unknown
  readonly name?: string
  readonly rows?: number
  readonly cursor?: Submittable
  readonly handlePortalSuspended?: unknown
  binary?: boolean
  callback?: unknown
  /** Only in a `Query`: whether it uses the extended protocol. */
  requiresPreparation?(): boolean
  submit(connection: Connection): unknown
  handleError(error: unknown, connection: Connection): void
}

/** They have to come before the first snapshot, or clean up after a refusal. */
const SESSION_CONTROL = 'begin start set reset show lock listen unlisten discard rollback abort'.split(' ')
const COMMITS = ['commit', 'end']
const TRANSACTION_CONTROL = [...COMMITS, 'begin', 'start', 'rollback', 'abort', 'prepare', 'set']
/** Outside a transaction block they can commit. */
const PROCEDURES = ['call', 'do']
/** A read-only transaction keeps them from writing. */
const QUERIES = ['select', 'with', 'values', 'table']

export class Statement {
  readonly #query: Submittable
  readonly #connection: Connection
  readonly #text: string
  /** The first words of its commands. Undefined if its text is not known. */
  readonly #words: readonly string[] | undefined
  readonly #isExtended: boolean
  /** Whether the driver's `Query` reads all its rows at once. Other kinds take part in the protocol. */
  readonly isPlain: boolean
  wasSubmitted = false

  constructor(query: Submittable, connection: Connection) {
    this.#query = query
    this.#connection = connection
    const text = (query.cursor ?? query).text ?? connection.parsedStatements[query.name ?? '']
    this.#text = typeof text === 'string' ? text : ''
    this.#isExtended = query.requiresPreparation?.() ?? query.handlePortalSuspended !== undefined
    // The extended protocol refuses a text with several commands.
    if (typeof text === 'string') this.#words = firstWords(text, this.#isExtended ? 1 : Infinity)
    this.isPlain = query.requiresPreparation !== undefined && !query.rows
  }

  /** Whether it is sent as it is, in a connection with this transaction status. */
  isControl(status: string): boolean {
    // The text of a cursor or a stream may not be all that it sends.
    if (!this.#query.requiresPreparation) return false
    // After a failure, the server refuses every command but one that ends the transaction or the savepoint.
    if (status === 'E' && this.#words?.length === 1) return true
    return this.#hasOnly(status === 'T' ? SESSION_CONTROL : [...SESSION_CONTROL, ...COMMITS])
  }

  /** Whether it may begin or end a transaction, and go on in another one. */
  maySpanTransactions(status: string): boolean {
    if (!this.#words) return true
    if (status === 'I' && this.#words.some((word) => PROCEDURES.includes(word))) return true
    return this.#words.length > 1 && this.#words.some((word) => TRANSACTION_CONTROL.includes(word))
  }

  get isQuery(): boolean {
    return this.#hasOnly(QUERIES)
  }

  get isCommit(): boolean {
    return this.#hasOnly(COMMITS)
  }

  /** The isolation level that a script asks for. It can be set only before `enter`. */
  get isolationLevel(): string | undefined {
    if (!['begin', 'start', 'set'].includes(this.#words?.[0] ?? '')) return undefined
    return /\bisolation\s+level\s+(serializable|repeatable\s+read|read\s+(?:un)?committed)\b/i.exec(
      this.#text,
    )?.[1]
  }

  /**
   * Whether it can share a round trip with the guard's calls, and the server skips it if one of these fails.
   */
  get isPipelined(): boolean {
    if (this.#words?.length !== 1 || this.#words[0] === 'copy' || this.#query.rows) return false
    return this.isPlain || this.#isExtended
  }

  /** Sends it, or returns why the driver sent nothing. */
  submit(isAfterCalls: boolean): unknown {
    const query = this.#query
    if (isAfterCalls && !this.#isExtended) {
      query.requiresPreparation = () => true
      // As in the simple protocol.
      query.binary = false
    }
    // The driver takes a named statement for prepared once it was sent, but the server may have skipped it.
    if (this.wasSubmitted && query.name) delete this.#connection.submittedNamedStatements?.[query.name]
    this.wasSubmitted = true
    try {
      return query.submit(this.#connection)
    } catch (error) {
      return error
    }
  }

  #hasOnly(allowed: readonly string[]): boolean {
    return this.#words?.every((word) => allowed.includes(word)) ?? false
  }
}

/**
 * Returns the first word of the text, and the first word after each semicolon. Semicolons in strings and
 * comments count, too. So the list may have too many words, but it lacks the first word of no command.
 */
function firstWords(text: string, limit: number): string[] {
  const words: string[] = []
  const word = /\w+|[^]/y
  let start = 0
  do {
    word.lastIndex = skipBlanks(text, start)
    let first = word.exec(text)?.[0].toLowerCase()
    if (first === 'commit' || first === 'rollback') {
      word.lastIndex = skipBlanks(text, word.lastIndex)
      if (word.exec(text)?.[0].toLowerCase() === 'prepared') first += ' prepared'
    }
    if (first !== undefined && first !== ';') words.push(first)
    start = text.indexOf(';', start) + 1
  } while (start > 0 && words.length < limit)
  return words
}

/** Returns the first position from `start` that is no white space, comment or opening parenthesis. */
function skipBlanks(text: string, start: number): number {
  const blanks = /[\s(]+|--[^\n\r]*|\/\*/y
  const commentMarks = /\/\*|\*\//g
  let position = start
  for (;;) {
    blanks.lastIndex = position
    const blank = blanks.exec(text)?.[0]
    if (blank === undefined) return position
    position = commentMarks.lastIndex = blanks.lastIndex
    // Comments nest.
    for (let depth = blank === '/*' ? 1 : 0; depth > 0; position = commentMarks.lastIndex) {
      const mark = commentMarks.exec(text)
      if (!mark) return text.length
      depth += mark[0] === '/*' ? 1 : -1
    }
  }
}
