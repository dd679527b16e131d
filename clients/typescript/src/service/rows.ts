/**
 * Sends a request for rows until it has a result, and decides what the caller may believe about a write.
 *
 * All attempts of a write have one idempotency key, which the gateway looks up before it checks the token. So
 * once an attempt may have committed, two responses settle the outcome. A success means that the write has
 * happened once. A stale token means that it has not, and never will. Any other error tells only about its
 * own attempt.
 */
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { GatewayError, type Gateways, type Request } from '../connection/http.ts'
import { now } from '../lease/clock.ts'
import { AlreadyCompleted, LeaseLost, OutcomeUnknown, SETTLE_WRITE } from '../lease/errors.ts'
import type { Lease, RequestRows } from '../lease/lease.ts'
import type { RowRequest, RowResponse } from '../rows/request.ts'
import { Table } from '../rows/table.ts'
import { parseJson } from '../rows/values.ts'
import { LEASE_IS_OVER, LEASE_NEEDS_RENEWAL } from './gateway.ts'

/** Above the gateway's default for a write, and its time to cancel one. */
const ATTEMPT_TIMEOUT = 40_000
/** For how long a request is retried after its first failure. */
const RETRY_TIMEOUT = 30_000
const FIRST_BACKOFF = 50
const MAX_BACKOFF = 1000

export type { Table }

/** Returns a table whose requests have no token. */
export function tableForReading<Row extends object>(
  send: RequestRows,
  fence: string,
  name: string,
): Table<Row> {
  const read = (request: RowRequest) => {
    if (request.method === 'GET') return send(undefined, request)
    throw new TypeError("a write needs a lease: use lease.table in place of the client's table")
  }
  return new Table(read, fence, name)
}

export class RowExchange {
  readonly #gateways: Gateways
  /** Undefined only for a read without a token. */
  readonly #lease: Lease | undefined
  /** The leases of a transaction, by fence. */
  readonly #byFence: ReadonlyMap<string, Lease> | undefined
  readonly #leases: readonly Lease[]
  readonly #request: Request
  readonly #isWrite: boolean
  readonly #parse: (text: string) => unknown
  /** The errors of the attempts that may have committed. */
  readonly #doubts: GatewayError[] = []

  constructor(
    gateways: Gateways,
    lease: Lease | undefined,
    { envelopeDepth, ...request }: RowRequest,
    leases: ReadonlyMap<string, Lease> | undefined,
    alwaysDecimal: boolean,
  ) {
    this.#gateways = gateways
    this.#lease = lease
    this.#byFence = leases
    this.#leases = [...new Set(leases?.values() ?? (lease ? [lease] : []))]
    this.#parse = (text) => parseJson(text, alwaysDecimal, envelopeDepth)
    this.#isWrite = request.method !== 'GET'
    const headers = { ...request.headers, ...(this.#isWrite && { 'Idempotency-Key': randomUUID() }) }
    this.#request = { ...request, headers, lane: 'rows', timeout: ATTEMPT_TIMEOUT }
  }

  async run(): Promise<RowResponse> {
    const released = this.#leases.find((lease) => lease.state === 'released' && lease.isOver)
    if (released) throw released.lose()
    let giveUp = Infinity
    // Once the lease may be lost, each gateway gets one more chance to tell the outcome.
    let lateRetries = this.#gateways.count
    for (let backoff = FIRST_BACKOFF; ; backoff = Math.min(2 * backoff, MAX_BACKOFF)) {
      try {
        return await this.#attempt()
      } catch (error) {
        if (!(error instanceof GatewayError)) throw error
        // A refusal says nothing about the other leases of a transaction.
        const refused = this.#byFence?.get(error.details['fence'] as string) ?? this.#lease
        if (refused && LEASE_IS_OVER.includes(error.problem ?? '')) throw refused.lose(error)
        // Like a stale token, this rules out all attempts.
        if (refused && error.problem === 'already-completed') throw new AlreadyCompleted(refused.name, error)
        if (this.#isWrite && error.mayHaveRun) this.#doubts.push(error)
        giveUp = Math.min(giveUp, now() + RETRY_TIMEOUT)
        const pause = Math.max(backoff, error.retryAfter)
        if (!isTransient(error) || lateRetries === 0 || now() + pause > giveUp) throw this.#giveUp(error)
        if (LEASE_NEEDS_RENEWAL.includes(error.problem ?? '')) await refused?.renew()
        await sleep(pause)
      }
      if (this.#leases.some((lease) => lease.mayBeLost)) lateRetries--
    }
  }

  async #attempt(): Promise<RowResponse> {
    // An idempotency key belongs to one client. A new credential may name another, which would write again.
    if (this.#doubts.length === 0) this.#request.credential = await this.#gateways.credential(ATTEMPT_TIMEOUT)
    const { text, headers } = await this.#gateways.send(this.#request)
    for (const lease of this.#leases) lease.interruptions.noteRecovery()
    return { value: text ? this.#parse(text) : undefined, headers }
  }

  /** Returns the error for the caller. */
  #giveUp(last: GatewayError): Error {
    if (!this.#lease) return last
    const lost = this.#leases.find((lease) => lease.mayBeLost)
    const lock = `the lock "${(lost ?? this.#lease).name}"`
    if (this.#doubts.length === 0 && !isTransient(last)) return last
    for (const lease of this.#leases) lease.interruptions.note(last)
    const loss = lost && new LeaseLost(`${lock} may be lost`, last)
    // The work may give up for this error, even if a late renewal saves the lease.
    lost?.stop(loss)
    if (this.#doubts.length === 0) return loss ?? last
    const mayStillCommit = this.#doubts.some(({ details }) => details['may_still_commit'] !== false)
    const remedy = mayStillCommit ? SETTLE_WRITE : 'read the data to find out'
    const message = `a write under ${lock} may have happened: ${remedy} (${last.message})`
    return new OutcomeUnknown(message, last, mayStillCommit)
  }
}

function isTransient({ retryable, problem = '' }: GatewayError): boolean {
  return retryable || problem === 'outcome-unknown' || LEASE_NEEDS_RENEWAL.includes(problem)
}
