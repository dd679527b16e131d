/** The client's own connections. Those of the program may all be busy when a lease has to be renewed. */
import type { EventEmitter } from 'node:events'
import { AS_TEXT, type Connection, type Notice, type PostgresJs } from '../drivers.ts'
import { now, within } from '../lease/clock.ts'
import { isFatal, isLostAnswer, MISSING_GRANT, sqlstate, surviveErrors } from '../lease/errors.ts'
import { MIN_SCHEMA_REVISION, oldSchema } from '../lease/schema.ts'
import { ConnectionLimit } from './connection-limit.ts'
import { Semaphore } from './semaphore.ts'
import type { CreatePool } from './settings.ts'

export const REQUEST_TIMEOUT = 10_000
const CONNECT_TIMEOUT = 5000
/** Above a third of the default ttl, so that renewals keep their connection. */
const IDLE_TIMEOUT = 15_000
/** The longest timer. With 0, node-postgres would apply the `query_timeout` of the application's pool. */
const NO_TIMEOUT = 2 ** 31 - 1

/**
 * How many requests of each kind run at once. The others wait their turn. So a burst of acquisitions delays
 * neither renewals nor releases.
 */
const LANES = { acquire: 2, renew: 1, release: 1 }
/** One more listens for notifications. */
const MAX_CONNECTIONS = LANES.acquire + LANES.renew + LANES.release + 1

/** The function of Postgres that warns if the wait for a standby was cancelled. Its text may be translated. */
const STANDBY_WAIT = 'SyncRepWaitForLSN'

export type Values = (string | null)[]

export interface Query {
  text: string
  values: Values
  lane: keyof typeof LANES
  timeout?: number
  /** Whether the query begins or judges a lease, and so must not run on a schema that is too old. */
  checksSchema?: boolean
}

export interface Reply {
  /** The values in the only row. */
  row: readonly unknown[]
  /** When the request had its turn. A lease lasts for its ttl from then. */
  sentAt: number
}

/** What the client uses of a connection of node-postgres. */
export interface OwnConnection extends EventEmitter {
  readonly processID: unknown
  readonly connection?: Connection
  query(query: object): Promise<{ rows: unknown[][] }>
  release(isBroken?: boolean): void
  unref?(): void
}

interface OwnPool {
  connect(): Promise<OwnConnection>
  end(): Promise<void>
}

export abstract class Connections {
  /** Whether a query fails if no synchronous standby has confirmed its commit. Postgres only warns of that. */
  abstract readonly seesWarnings: boolean
  /** When a request was last sent, and got no response. It may have been executed. */
  unansweredAt: number = -Infinity
  readonly #lanes = {
    acquire: new Semaphore(LANES.acquire),
    renew: new Semaphore(LANES.renew),
    release: new Semaphore(LANES.release),
  }
  /** Set while the last request got no answer. */
  #outage: { error: unknown } | undefined
  #answeredAt = -Infinity
  /** A failed check is repeated, because `migrate` may follow it. */
  #isSchemaChecked = false
  readonly #onSuccess: () => void

  /** @param onSuccess Called after each query that has succeeded. */
  constructor(onSuccess: () => void) {
    this.#onSuccess = onSuccess
  }

  /** Runs a statement in a transaction of its own. */
  async query({ text, values, lane, timeout = REQUEST_TIMEOUT, checksSchema }: Query): Promise<Reply> {
    const queuedAt = now()
    await this.#lanes[lane].enter()
    try {
      // The queue has no deadline while the server answers. Without answers, it fails as a whole.
      if (this.#outage && now() - Math.max(queuedAt, this.#answeredAt) > timeout) throw this.#outage.error
      if (checksSchema && !this.#isSchemaChecked) await this.#checkSchema(timeout)
      const sentAt = now()
      const row = await this.run(text, values, timeout)
      this.#noteAnswer()
      this.#onSuccess()
      return { row, sentAt }
    } catch (error) {
      if (isLostAnswer(error)) this.#outage = { error }
      else this.#noteAnswer()
      throw explained(error)
    } finally {
      this.#lanes[lane].leave()
    }
  }

  /** Repeats the query if the answer was lost: an idle connection may have been closed long ago. */
  async queryWithRetry(query: Query, repeated: Query = query): Promise<Reply> {
    try {
      return await this.query(query)
    } catch (error) {
      if (!isLostAnswer(error)) throw error
      return this.query(repeated)
    }
  }

  /** Runs several commands without a deadline. Returns the server's notices, if the driver shows them. */
  abstract runScript(text: string): Promise<Notice[]>
  /** Writes these queries to an idle connection, if there is one. Each gets a transaction of its own. */
  abstract sendAtExit(queries: readonly Query[]): void
  /** Returns a connection for the caller alone, if the driver has these. */
  abstract lend(): Promise<OwnConnection | undefined>
  abstract close(): Promise<void>
  protected abstract run(text: string, values: Values, timeout: number): Promise<readonly unknown[]>

  async #checkSchema(timeout: number): Promise<void> {
    const [revision] = await this.run('select fencegate.revision()::text', [], timeout)
    if (Number(revision) < MIN_SCHEMA_REVISION) throw oldSchema()
    this.#isSchemaChecked = true
  }

  #noteAnswer(): void {
    this.#outage = undefined
    this.#answeredAt = now()
  }
}

export class PgConnections extends Connections {
  readonly seesWarnings = true
  readonly #createPool: CreatePool
  #pool: Promise<OwnPool> | undefined
  readonly #idle = new Set<OwnConnection>()
  /** Connections that were idle when another one failed. The same firewall may have cut them off. */
  readonly #suspect = new WeakSet<OwnConnection>()
  readonly #limit = new ConnectionLimit<OwnConnection>({
    checkOut: () => this.#checkOut(),
    checkIn: (connection) => {
      this.#idle.add(connection)
      connection.release()
    },
    hasIdle: () => this.#idle.size > 0,
  })

  constructor(createPool: CreatePool, onSuccess: () => void) {
    super(onSuccess)
    this.#createPool = createPool
  }

  async lend(): Promise<OwnConnection> {
    // At a connection limit, the caller must not take the last connection from the renewals.
    const reserved = await this.#limit.enter(REQUEST_TIMEOUT)
    try {
      return await this.#checkOut()
    } finally {
      this.#limit.leave(reserved)
    }
  }

  async runScript(text: string): Promise<Notice[]> {
    const connection = await this.#limit.enter(REQUEST_TIMEOUT)
    const notices: Notice[] = []
    const onNotice = (notice: Notice) => notices.push(notice)
    connection.on('notice', onNotice)
    try {
      await connection.query({ text, query_timeout: NO_TIMEOUT })
    } catch (error) {
      discard(connection)
      this.#limit.leave()
      throw error
    }
    connection.off('notice', onNotice)
    this.#limit.leave(connection)
    return notices
  }

  sendAtExit(queries: readonly Query[]): void {
    const connection = [...this.#idle].reverse().find((idle) => !this.#suspect.has(idle))
    // Past the driver's queue, which would send only the first of several statements.
    const wire = connection?.connection
    if (!wire) return
    const send = (text: string, values: Values = []) => {
      wire.parse({ text })
      wire.bind({ values })
      wire.execute({})
    }
    wire.stream.cork?.()
    for (const { text, values } of queries) {
      send('begin isolation level read committed, read write')
      send(text, values)
      send('commit')
    }
    // Only one Sync: Postgres responds to each, and stops when a response cannot be delivered.
    wire.sync()
    wire.stream.uncork?.()
  }

  async close(): Promise<void> {
    const pool = this.#pool
    this.#pool = undefined
    await (await pool)?.end()
  }

  protected async run(text: string, values: Values, timeout: number): Promise<readonly unknown[]> {
    const connection = await this.#limit.enter(timeout)
    const run = async (text: string, values?: Values) => {
      const query = { text, values, rowMode: 'array', types: AS_TEXT, query_timeout: timeout }
      const { rows } = await connection.query(query).catch(rethrowFatalAsLost)
      return rows[0] ?? []
    }
    const sources = new Set<unknown>()
    const onNotice = ({ routine }: { routine?: string }) => sources.add(routine)
    connection.on('notice', onNotice)
    try {
      const row = await withUsualSettings(run, text, values)
      // A failover may lose this commit. As after a lost answer, the caller repeats its request.
      if (sources.has(STANDBY_WAIT)) throw new Error('the wait for a synchronous standby was cancelled')
      connection.off('notice', onNotice)
      this.#limit.leave(connection)
      return row
    } catch (error) {
      // It may be broken, or in a transaction.
      discard(connection)
      this.#limit.leave()
      if (isLostAnswer(error)) {
        this.unansweredAt = now()
        for (const idle of this.#idle) this.#suspect.add(idle)
      }
      throw error
    }
  }

  async #checkOut(): Promise<OwnConnection> {
    for (;;) {
      const pool = await (this.#pool ??= this.#openPool())
      const connection = await pool.connect()
      surviveErrors(connection)
      this.#idle.delete(connection)
      if (!this.#suspect.has(connection)) return connection
      discard(connection)
    }
  }

  async #openPool(): Promise<OwnPool> {
    try {
      const pool = (await this.#createPool({
        application_name: 'fencegate',
        binary: false,
        max: MAX_CONNECTIONS,
        min: 0,
        allowExitOnIdle: true,
        connectionTimeoutMillis: CONNECT_TIMEOUT,
        idleTimeoutMillis: IDLE_TIMEOUT,
        keepAlive: true,
      })) as OwnPool & EventEmitter
      surviveErrors(pool)
      return pool.on('remove', (connection: OwnConnection) => this.#idle.delete(connection))
    } catch (error) {
      this.#pool = undefined
      throw error
    }
  }
}

/** Closes a connection without a goodbye, for which a silent peer would keep the process waiting. */
export function discard(connection: OwnConnection): void {
  connection.release(true)
  connection.connection?.stream.destroy()
}

export class PostgresJsConnections extends Connections {
  readonly seesWarnings = false
  readonly #sql: PostgresJs

  constructor(sql: PostgresJs, onSuccess: () => void) {
    super(onSuccess)
    this.#sql = sql
  }

  async runScript(text: string): Promise<Notice[]> {
    await this.#sql.unsafe(text, [])
    return []
  }

  sendAtExit(): void {
    // This driver writes only in a later turn of the event loop.
  }

  lend(): Promise<undefined> {
    return Promise.resolve(undefined)
  }

  async close(): Promise<void> {
    // The program ends its own `sql`.
  }

  protected async run(text: string, values: Values, timeout: number): Promise<readonly unknown[]> {
    const [row] = await within(timeout, this.#sql.unsafe(text, values as never[]), () => {
      throw new Error(`Postgres did not answer within ${timeout} ms`)
    }).catch((error: unknown) => {
      // This driver connects inside the query. 28 and 3D: the server has rejected the login.
      if (/^(28|3D)/.test(sqlstate(error) ?? '')) throw error
      if (isLostAnswer(error) || isFatal(error)) this.unansweredAt = now()
      return rethrowFatalAsLost(error)
    })
    return Object.values(row ?? {}) as unknown[]
  }
}

/** A pooler sends a SQLSTATE of its own, also after the commit. No caller may act on that code. */
function rethrowFatalAsLost(error: unknown): never {
  if (!isFatal(error) || isLostAnswer(error)) throw error
  throw new Error(`the database closed the connection: ${String(error)}`)
}

/** Postgres does not support `read write` during recovery. The functions for leases raise 57P03 there. */
function rethrowStandbyAsOutage(cause: unknown): never {
  if (sqlstate(cause) !== '0A000') throw cause
  throw Object.assign(new Error('this server is a standby: connect to the primary', { cause }), {
    code: '57P03',
  })
}

/** For a role that by default has another isolation level, only reads, or has a short timeout. */
async function withUsualSettings<T>(
  run: (text: string, values?: Values) => Promise<T>,
  text: string,
  values: Values,
): Promise<T> {
  try {
    return await run(text, values)
  } catch (error) {
    if (!['25000', '25006', '40001', '57014'].includes(sqlstate(error) ?? '')) throw error
    await run('begin isolation level read committed, read write').catch(rethrowStandbyAsOutage)
    await run("set local statement_timeout = '15s'")
    const answer = await run(text, values)
    await run('commit')
    return answer
  }
}

function explained(cause: unknown): unknown {
  if (sqlstate(cause) === '42501') return new Error(MISSING_GRANT, { cause })
  return ['3F000', '42883', '42P01'].includes(sqlstate(cause) ?? '') ? oldSchema(cause) : cause
}
