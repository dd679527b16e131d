/**
 * The messages between node-postgres and the server. The guard sends statements of its own around those of
 * the program, and the driver never sees their answers.
 *
 * The driver submits its next statement when it gets ReadyForQuery. The wire keeps that message back until
 * `finish`, so the driver's own queue keeps all statements in order.
 */
import type { Connection } from '../drivers.ts'

/** A statement of the guard. It returns at most one value. */
export interface Call {
  text: string
  values?: readonly string[]
}

/** What the server answered up to ReadyForQuery. */
export interface Answer {
  /** One for each of the guard's calls that succeeded. */
  values: (string | null)[]
  /** The command tags of the program's statement, such as `UPDATE 1`. An import has `COPY FROM 1`. */
  tags: string[]
  /** Whether the driver has received rows or tags. */
  hasResults: boolean
  error?: Error
}

interface Exchange {
  calls: number
  value: string | null
  /** Whether the last statement of the request may be complete, and so committed. */
  isComplete: boolean
  hasStatement: boolean
  isImport?: boolean
  answer: Answer
  onError: ((answer: Answer) => void) | undefined
  resolve: (answer: Answer) => void
}

interface Message {
  status?: string
  text?: string
  fields?: (string | null)[]
  severity?: string
  code?: string
  routine?: string
}

export interface WireListener {
  /** The driver has received ReadyForQuery. */
  onReady(): void
  /** The transaction has ended, or was rolled back to a savepoint. */
  onLocksReleased(): void
  /** A setting was reset, perhaps the one in which protected tables find the tokens. */
  onReset(): void
  /** The server has said that no transaction is open. */
  onIdle(): void
  onBreak(): void
}

export class Wire {
  /**
   * I: no transaction is open. T: one is. E: one is, and has failed. Undefined until the server has said so.
   */
  status: string | undefined
  isBroken = false
  /**
   * Whether Postgres has terminated the session before the running statement was complete. It sends the results
   * that it has before it does so. Any other fatal error may be a pooler's, which has dropped the results.
   */
  wasCutShort = false
  readonly #connection: Connection
  readonly #listener: WireListener
  readonly #toDriver: Connection['emit']
  #exchange: Exchange | undefined

  constructor(connection: Connection, status: string | undefined, listener: WireListener) {
    this.status = status
    this.#connection = connection
    this.#listener = listener
    this.#toDriver = connection.emit.bind(connection)
    connection.emit = (event, ...values) => {
      const message = (values[0] ?? {}) as Message
      this.#observe(event, message)
      if (this.#exchange && !this.isBroken && this.#consume(this.#exchange, event, message)) return true
      const hadListeners = this.#toDriver(event, ...values)
      if (event === 'readyForQuery') listener.onReady()
      return hadListeners
    }
  }

  /**
   * Sends `calls`, and then the program's statement, in one round trip. Postgres runs all that comes before a
   * Sync message in one transaction, and skips the rest after an error.
   *
   * If the connection breaks, the promise stays pending: the driver then fails the statement by itself.
   *
   * @param submit Sends the program's statement with its Sync message, or returns why it sent nothing.
   * @param onError Called before ReadyForQuery. A cursor sends its Sync message only when it has the error.
   */
  send(calls: readonly Call[], submit?: () => unknown, onError?: (answer: Answer) => void): Promise<Answer> {
    const connection = this.#connection
    return new Promise((resolve) => {
      const answer: Answer = { values: [], tags: [], hasResults: false }
      this.#exchange = {
        calls: calls.length,
        value: null,
        isComplete: false,
        hasStatement: !!submit,
        answer,
        onError,
        resolve,
      }
      connection.stream.cork?.()
      for (const { text, values = [] } of calls) {
        connection.parse({ text })
        connection.bind({ values })
        connection.execute({})
      }
      const error = submit?.()
      if (error) answer.error = error as Error
      if (error || !submit) connection.sync()
      connection.stream.uncork?.()
    })
  }

  /** Fails the program's statement. */
  fail(error: unknown): void {
    this.#deliver('errorMessage', error)
  }

  /** Ends the program's statement, and lets the driver submit the next one. */
  finish(): void {
    this.#deliver('readyForQuery', { name: 'readyForQuery', length: 5, status: this.status })
  }

  close(): void {
    this.#connection.stream.destroy()
  }

  #deliver(event: string, message: unknown): void {
    try {
      if (!this.isBroken) this.#toDriver(event, message)
    } catch (error) {
      // A callback of the program threw it. Without the guard it is an uncaught exception, too.
      process.nextTick(() => {
        throw error
      })
    }
  }

  #observe(event: string, { status, text = '', severity, code = '', routine }: Message): void {
    if (event === 'readyForQuery') this.status = status
    const hasEnded = event === 'commandComplete' ? endsTransaction(text) : status === 'I'
    if (hasEnded) this.#listener.onLocksReleased()
    if (event === 'commandComplete' && text === 'RESET') this.#listener.onReset()
    if (status === 'I') this.#listener.onIdle()
    // The severity is in the server's language. 57P03 is also an ordinary error of fencegate on a standby.
    const isFatal = event === 'errorMessage' && (severity === 'FATAL' || /^57P(?!03)/.test(code))
    if (!this.isBroken && (isFatal || event === 'error' || event === 'end')) {
      this.isBroken = true
      this.wasCutShort = routine === 'ProcessInterrupts' && !this.#exchange?.isComplete
      this.#listener.onBreak()
    }
  }

  /** Returns whether the message is kept from the driver. */
  #consume(exchange: Exchange, event: string, message: Message): boolean {
    const { answer } = exchange
    if (event === 'readyForQuery') {
      this.#exchange = undefined
      exchange.resolve(answer)
      return true
    }
    if (event === 'errorMessage') {
      answer.error = message as Error
      exchange.onError?.(answer)
      return true
    }
    if (event === 'commandComplete') {
      exchange.isComplete = !exchange.hasStatement || answer.values.length === exchange.calls
    }
    // A script goes on with a query.
    if (event === 'rowDescription') exchange.isComplete = false
    if (answer.values.length === exchange.calls) {
      const tag = message.text ?? ''
      if (event === 'copyInResponse') exchange.isImport = true
      if (event === 'commandComplete')
        answer.tags.push(exchange.isImport ? tag.replace('COPY', 'COPY FROM') : tag)
      if (event === 'commandComplete' || event === 'dataRow') answer.hasResults = true
      return false
    }
    if (event === 'dataRow') exchange.value = message.fields?.[0] ?? null
    if (event === 'commandComplete') {
      answer.values.push(exchange.value)
      exchange.value = null
    }
    return ['parseComplete', 'bindComplete', 'dataRow', 'commandComplete', 'notice'].includes(event)
  }
}

/** Returns whether a command tag says that the locks of a transaction, or of a savepoint, are gone. */
export function endsTransaction(tag: string): boolean {
  return tag === 'COMMIT' || tag === 'ROLLBACK' || tag === 'PREPARE TRANSACTION'
}
