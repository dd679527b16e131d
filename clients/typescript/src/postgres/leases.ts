/** Leases that Postgres grants, and tokens for locks that are held elsewhere. */
import { randomUUID } from 'node:crypto'
import { now } from '../clock.ts'
import { ignore, isLostAnswer, LeaseLost, LockHeld, sqlstate, warn } from '../errors.ts'
import type { Waiter } from '../line.ts'
import {
  LONGEST_SILENCE,
  type Ending,
  type Fence,
  type Grant,
  type LeaseProvider,
  type LeaseRequest,
} from '../provider.ts'
import { arrayOf, isOldSchema, REQUEST_TIMEOUT, type Connections, type Question } from './connections.ts'
import { Listener } from './listener.ts'
import { Renewals } from './renewals.ts'

/** The pause of a waiter that Postgres has told none. */
const DEFAULT_PAUSE = 500
/** `acquire` may take this long to end the last holder's transactions. */
const LONGEST_TAKEOVER = 5000

/** Postgres did not grant the lease. */
interface Refusal {
  pause: number
  /** The service of a holder whose lock has no known end. */
  service?: string
}

export interface TakeRequest {
  name: string
  label: string
  number: string | undefined
  renew: (() => unknown) | undefined
}

export class PostgresLeases implements LeaseProvider {
  readonly #connections: Connections
  readonly #listener: Listener
  readonly #renewals: Renewals

  constructor(connections: Connections) {
    this.#connections = connections
    this.#listener = new Listener(connections)
    this.#renewals = new Renewals(connections)
  }

  async acquire(request: LeaseRequest, waiter: Waiter): Promise<Grant> {
    // By the nonce Postgres knows this waiter's place in the queue, and finds a lease whose answer was lost.
    const nonce = randomUUID()
    let answeredAt = -Infinity
    let attempt: Promise<Grant | Refusal> | undefined
    let unsubscribe: (() => void) | undefined
    let hasWarned = false
    try {
      for (;;) {
        const wait = waiter.remaining
        attempt = this.#tryToAcquire(request, nonce, wait)
        const answer = await waiter.unlessAborted(attempt).catch((error: unknown): undefined => {
          // A waiter goes on while Postgres restarts.
          if (wait === 0 || !isLostAnswer(error) || now() - answeredAt > LONGEST_SILENCE) throw error
        })
        if (answer && 'fences' in answer) return answer
        if (answer) answeredAt = now()
        if (wait === 0) throw lockHeld(request, answer?.service)
        if (answer?.service && !hasWarned) {
          hasWarned = true
          warn(`waiting, because ${lockHeld(request, answer.service).message}`)
        }
        unsubscribe ??= this.#listener.subscribe(nonce, waiter)
        const pause = answer?.pause ?? DEFAULT_PAUSE
        // Two slots that are released at once notify the same waiter. The next one has to poll.
        await waiter.pause(request.limit ? pause : this.#listener.stretch(pause))
      }
    } catch (error) {
      if (!(error instanceof LockHeld))
        attempt?.then((answer) => this.#giveUp(request, nonce, answer)).catch(ignore)
      throw error
    } finally {
      unsubscribe?.()
    }
  }

  async take({ name, label, number, renew }: TakeRequest): Promise<Grant> {
    const ask = async (text: string, values: (string | null)[]) =>
      (await this.#connections.askAgain({ text, values, lane: 'acquire' })).row as (string | null)[]
    for (;;) {
      const [current = '0', ...state] = await ask(
        'select number::text, server_run, generation::text from fencegate.fence_state($1)',
        [name],
      )
      // The lock was held after the state was read. So `take` comes in time if the state is still the same.
      await renew?.()
      if (number !== undefined && BigInt(number) <= BigInt(current ?? 0)) {
        throw new LeaseLost(
          `the number ${number} of the lock "${name}" is not above that of its last token, ` +
            `${current}: acquire the lock again, or leave number out if its service has lost its count`,
        )
      }
      const [token] = await ask('select fencegate.take($1, $2, $3, $4, $5, label => $6, nonce => $7)', [
        name,
        number ?? null,
        current,
        ...state,
        label,
        randomUUID(),
      ])
      if (!token) continue
      const grant = this.#grant([{ name, token }], Infinity, 0)
      return {
        ...grant,
        async renew(timeout) {
          if (!renew)
            throw new Error('without `renew`, the client cannot tell whether the lock is still held')
          await renew()
          return grant.renew(timeout)
        },
      }
    }
  }

  /** Throws the refusal of the server unless the token may write now. */
  async check({ name, token }: Fence): Promise<void> {
    const text = 'select 1 where fencegate.enter($1, $2)'
    await this.#connections.askAgain({ text, values: [name, token], lane: 'acquire' })
  }

  async isCurrent(fence: Fence): Promise<boolean> {
    try {
      await this.check(fence)
    } catch (error) {
      if (sqlstate(error) === 'ZF001') return false
      // ZF002: it is current, and writes again after its next renewal.
      if (sqlstate(error) !== 'ZF002') throw error
    }
    return true
  }

  async close(): Promise<void> {
    await this.#listener.close()
    await this.#connections.close()
  }

  async #tryToAcquire(request: LeaseRequest, nonce: string, wait: number): Promise<Grant | Refusal> {
    const timeout = Math.min(wait + LONGEST_TAKEOVER, REQUEST_TIMEOUT)
    try {
      const { row, sentAt } = await this.#connections.askAgain({
        ...acquisition(request, nonce, wait > 0),
        timeout,
      })
      const [tokens, pause, slot] = row
      if (typeof tokens !== 'string') return { pause: Number(pause) }
      const names = typeof slot === 'string' ? [slot] : request.names
      const fences = tokens.split(' ').map((token, place) => ({ name: names[place] ?? '', token }))
      return this.#grant(fences, request.ttl, sentAt)
    } catch (error) {
      if (sqlstate(error) !== 'ZF007') throw error
      const service = / is held by a lock in (.*): acquire it there/.exec((error as Error).message)?.[1]
      return { pause: DEFAULT_PAUSE, service: service ?? 'another service' }
    }
  }

  /** Leaves the queue. The lock may be granted all the same. */
  async #giveUp(request: LeaseRequest, nonce: string, answer: Grant | Refusal): Promise<void> {
    const last = 'fences' in answer ? answer : await this.#tryToAcquire(request, nonce, 0)
    if ('fences' in last) await last.release({ unused: true })
  }

  #grant(fences: readonly Fence[], ttl: number, sentAt: number): Grant {
    return {
      fences,
      deadline: sentAt + ttl,
      renew: async (timeout) => {
        const times = await Promise.all(fences.map((fence) => this.#renewals.renew(fence, timeout)))
        return times.every((time) => time !== undefined) ? Math.min(...times) + ttl : undefined
      },
      release: (ending) => this.#release(fences, ending),
      releaseAtExit: (ending) => {
        const { text, values } = forEach(fences, releaseCall(ending, true))
        this.#connections.sendAtExit(text, values)
      },
    }
  }

  async #release(fences: readonly Fence[], ending: Ending): Promise<boolean> {
    const call = releaseCall(ending, false)
    // If the first answer was lost, the lease may be released already. Then no newer token exists.
    const repeated = `${call} or (fencegate.fence_state(fence)).number = split_part(token, '-', 1)::bigint`
    try {
      const { row } = await this.#connections.askAgain(forEach(fences, call), forEach(fences, repeated))
      return row[0] === 'yes'
    } catch (error) {
      if (ending.failed && isOldSchema(error)) return this.#release(fences, {})
      if (sqlstate(error) !== '55006') throw error
      const release = (ending: Ending) => this.#connections.ask(forEach(fences, releaseCall(ending, true)))
      await release({ failed: true }).catch(() => release({}))
      const names = fences.map(({ name }) => name).join(', ')
      throw new TypeError(
        `a transaction was still open when the lock "${names}" ended, and was rolled back: ` +
          `commit it inside the lock`,
        { cause: error },
      )
    }
  }
}

function acquisition(
  { names, ttl, label, once, limit }: LeaseRequest,
  nonce: string,
  waits: boolean,
): Question {
  const pause = 'extract(epoch from pause)::float8 * 1000 as pause'
  const values = [`${ttl} ms`, label, nonce, String(waits)]
  if (limit !== undefined) {
    const text = `select token, ${pause}, fence
      from fencegate.acquire_slot($1, $6, $2, $3, $4, $5::text::bool)`
    return { text, values: [names[0] ?? '', ...values, String(limit)], lane: 'acquire' }
  }
  // Older schemas have no `once`.
  const reservation = once === undefined ? [] : [`${once} ms`]
  const text = `select array_to_string(tokens, ' '), ${pause} from fencegate.acquire_many(
    $1::text::text[], $2, $3, $4, $5::text::bool${once ? ', once => $6' : ''})`
  return { text, values: [arrayOf(names), ...values, ...reservation], lane: 'acquire' }
}

function releaseCall({ failed = false, unused = false }: Ending, endsWriters: boolean): string {
  return `fencegate.release(fence, token, ${endsWriters}, ${unused}${failed ? ', failed => true' : ''})`
}

/** A statement that evaluates `condition` for each `fence` and `token`, and returns `yes` if all are true. */
function forEach(fences: readonly Fence[], condition: string): Question {
  const [only] = fences
  // Programs can tell their driver to return booleans in another form.
  if (only && fences.length === 1) {
    const text = `select case when ${condition} then 'yes' end
      from (select $1::text, $2::text) held(fence, token)`
    return { text, values: [only.name, only.token], lane: 'release' }
  }
  const text = `select case when bool_and(${condition}) then 'yes' end
    from unnest($1::text::text[], $2::text::text[]) held(fence, token)`
  const values = [arrayOf(fences.map(({ name }) => name)), arrayOf(fences.map(({ token }) => token))]
  return { text, values, lane: 'release' }
}

function lockHeld({ names }: LeaseRequest, service: string | undefined): LockHeld {
  if (!service) return new LockHeld(names)
  return new LockHeld(names, `a client of ${service}`, 'if it is gone, call fencegate.force_release')
}
