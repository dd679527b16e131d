/** Tokens for external locks: those that the program itself holds in another service, such as Redis. */
import { randomUUID } from 'node:crypto'
import { inspect, types } from 'node:util'
import { REQUEST_TIMEOUT, type Connections, type Values } from '../connection/pool.ts'
import { within } from '../lease/clock.ts'
import { LeaseLost } from '../lease/errors.ts'
import type { Grant } from '../lease/grant.ts'
import type { PostgresLeases } from './postgres.ts'

const FENCE_STATE = 'select number::text, server_run, generation::text from fencegate.fence_state($1)'
const TAKE = 'select fencegate.take($1, $2, $3, $4, $5, label => $6, nonce => $7)'

/** What `renew` returns for a lost lock. Redis' scripts and row counts use 0, and Redis' `set` uses null. */
const LOST_RESULTS: readonly unknown[] = [false, 0, 0n, null]

export interface TakeRequest {
  name: string
  label: string
  number: string | undefined
  renew: (() => unknown) | undefined
}

export class ExternalLocks {
  readonly #connections: Connections
  readonly #leases: PostgresLeases

  constructor(connections: Connections, leases: PostgresLeases) {
    this.#connections = connections
    this.#leases = leases
  }

  async take(given: TakeRequest): Promise<Grant> {
    const request = { ...given, name: await this.#textOf(given.name) }
    const grant = this.#leases.externalGrant({ name: request.name, token: await this.#takeToken(request) })
    return {
      ...grant,
      async renew(timeout) {
        if (!request.renew) {
          throw new Error('without `renew`, the client cannot tell whether the lock is still held')
        }
        return LOST_RESULTS.includes(await renewExternalLock(request)) ? undefined : grant.renew(timeout)
      },
    }
  }

  /** Plain JavaScript can pass any value as a name, such as a number. It means what the driver sends. */
  async #textOf(name: string): Promise<string> {
    if (typeof name === 'string') return name
    const [text] = await this.#query('select $1::text', [name])
    return text ?? name
  }

  async #takeToken(request: TakeRequest): Promise<string> {
    const { name, label, number } = request
    for (;;) {
      const [current = '0', ...state] = await this.#query(FENCE_STATE, [name])
      // The lock was held after the state was read. So `take` comes in time if the state is still the same.
      const result = await renewExternalLock(request)
      if (LOST_RESULTS.includes(result)) {
        const remedy = result === false ? '' : '. If that means success, return true instead'
        throw new LeaseLost(`the lock "${name}" was lost: \`renew\` returned ${inspect(result)}${remedy}`)
      }
      if (number !== undefined && BigInt(number) <= BigInt(current ?? 0)) {
        throw new LeaseLost(
          `the number ${number} of the lock "${name}" is not above that of its last token, ` +
            `${current}: acquire the lock again, or leave number out if its service has lost its count`,
        )
      }
      const [token] = await this.#query(TAKE, [name, number ?? null, current, ...state, label, randomUUID()])
      if (token) return token
    }
  }

  async #query(text: string, values: Values): Promise<Values> {
    const reply = await this.#connections.queryWithRetry({
      text,
      values,
      lane: 'acquire',
      checksSchema: true,
    })
    return reply.row as Values
  }
}

/** Returns the result of `renew`. Has a time limit: clients of Redis wait for a silent server forever. */
async function renewExternalLock({ name, renew, number }: TakeRequest): Promise<unknown> {
  const result = await within(REQUEST_TIMEOUT, Promise.resolve(renew?.()), () => {
    throw new Error(
      `\`renew\` of the lock "${name}" did not return within ${REQUEST_TIMEOUT} ms: check its lock service`,
    )
  })
  if (types.isGeneratorObject(result) && number === undefined) {
    throw new TypeError('`renew` has returned a generator, so the lock is unconfirmed: use an async function')
  }
  return result
}
