/** Notices when another client takes the fence of an external lock. Such a lease has no renewals to tell. */
import { setTimeout as sleep } from 'node:timers/promises'
import type { Connections } from '../connection/pool.ts'
import { arrayOf } from '../drivers.ts'
import { unguarded } from '../lease/context.ts'
import { ignore } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'

const POLL_INTERVAL = 1000

/**
 * The 1-based indexes of the stale tokens. It must not renew them: after a restart of Postgres, that needs
 * the external lock. A standby may not have a token yet.
 */
const STALE_TOKENS = `select string_agg(n::text, ' ')
  from unnest($1::text::text[], $2::text::text[]) with ordinality held(fence, token, n)
  where (fencegate.refusal(fence, sha256(convert_to(token, 'UTF8')))).reason = 'stale'
    and not pg_is_in_recovery()`

export class Takeovers {
  readonly #connections: Connections
  #leases: Lease[] = []
  #isPolling = false

  constructor(connections: Connections) {
    this.#connections = connections
  }

  /** Polls the token for as long as the lease is held. */
  watch(lease: Lease): void {
    this.#leases.push(lease)
    if (!this.#isPolling) void unguarded(() => this.#run())
  }

  close(): void {
    this.#leases = []
  }

  async #run(): Promise<void> {
    this.#isPolling = true
    for (;;) {
      await sleep(POLL_INTERVAL, undefined, { ref: false })
      this.#leases = this.#leases.filter(({ state }) => state === 'held')
      if (this.#leases.length === 0) break
      // An outage is no loss: the token has no expiry.
      await this.#poll(this.#leases).catch(ignore)
    }
    this.#isPolling = false
  }

  async #poll(leases: readonly Lease[]): Promise<void> {
    const values = [arrayOf(leases.map(({ name }) => name)), arrayOf(leases.map(({ token }) => token))]
    const { row } = await this.#connections.query({ text: STALE_TOKENS, values, lane: 'acquire' })
    if (typeof row[0] !== 'string') return
    for (const index of row[0].split(' ')) leases[Number(index) - 1]?.lose()
  }
}
