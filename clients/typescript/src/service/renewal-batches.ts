/** Renews the fences that are due at the same time with one statement. */
import type { Connections } from '../connection/pool.ts'
import { ignore } from '../lease/errors.ts'
import { arraysOf, type Fence } from '../lease/token.ts'

const MAX_BATCH_FENCES = 500

const RENEW = "select case when fencegate.renew($1, $2) then 'yes' end"
const RENEW_MANY = "select array_to_string(fencegate.renew_many($1::text::text[], $2::text::text[]), ' ')"

interface Batch {
  fences: Fence[]
  timeout: number
}

/** The places in a batch that were renewed, counted from 1. */
interface Renewed {
  places: Set<number>
  sentAt: number
}

export class RenewalBatches {
  readonly #connections: Connections
  #open: { batch: Batch; renewed: Promise<Renewed> } | undefined
  /** The next batch grows until this one ends. Many small ones would pile up before a slow server. */
  #sending: Promise<unknown> = Promise.resolve()

  constructor(connections: Connections) {
    this.#connections = connections
  }

  /** Returns the time from which the lease lasts for its ttl, or undefined if it is over. */
  async renew(fence: Fence, timeout: number): Promise<number | undefined> {
    const { batch, renewed } = this.#batchWithRoom()
    const place = batch.fences.push(fence)
    batch.timeout = Math.min(batch.timeout, timeout)
    const result = await renewed
    if (result.places.has(place)) return result.sentAt
    // The batch skips rows that are locked, so only this answer says that a lease is over. Its wait for the
    // row must not delay other renewals.
    const values = [fence.name, fence.token]
    const { row, sentAt } = await this.#connections.query({ text: RENEW, values, lane: 'release', timeout })
    return row[0] === 'yes' ? sentAt : undefined
  }

  #batchWithRoom(): { batch: Batch; renewed: Promise<Renewed> } {
    if (this.#open && this.#open.batch.fences.length < MAX_BATCH_FENCES) return this.#open
    const batch: Batch = { fences: [], timeout: Infinity }
    const renewed = this.#sending.then(() => {
      if (this.#open?.batch === batch) this.#open = undefined
      const response = this.#send(batch)
      this.#sending = response.catch(ignore)
      return response
    })
    return (this.#open = { batch, renewed })
  }

  async #send({ fences, timeout }: Batch): Promise<Renewed> {
    const values = arraysOf(fences)
    const { row, sentAt } = await this.#connections.query({
      text: RENEW_MANY,
      values,
      lane: 'renew',
      timeout,
    })
    return { places: new Set(String(row[0]).split(' ').map(Number)), sentAt }
  }
}
