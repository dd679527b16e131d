/** Reports refused writes to the database, for `fencegate status` and the dashboard. */
import { setTimeout as sleep } from 'node:timers/promises'
import { type Connections } from '../connection/pool.ts'
import { arrayOf } from '../drivers.ts'
import { ignore } from '../lease/errors.ts'
import type { Fence } from '../lease/token.ts'

/** A program that is refused in a loop sends one report in this time. */
const REPORT_INTERVAL = 1000
const MAX_PENDING_TOKENS = 1000

/** A lease of several fences names all of them. Those whose token is still current are left out. */
const REPORT = `select fencegate.record_rejections('guard', array_agg($1::text), array_agg(r.fence),
    array_agg('stale'::text), array_agg(r.presented), array_agg(f.number),
    array_agg(0::bigint), array_agg(r.count))
  from unnest($2::text::text[], $3::text::bigint[], $4::text::bigint[]) r(fence, presented, count)
  join fencegate.fences f on f.name = r.fence and (f.number <> r.presented or not f.held)`

export class Refusals {
  readonly #connections: Connections
  readonly #client: string
  readonly #pending = new Map<string, { name: string; number: string; count: number }>()
  #isResting = false
  #sent: Promise<unknown> = Promise.resolve()

  constructor(connections: Connections, client: string) {
    this.#connections = connections
    this.#client = client
  }

  add(fences: readonly Fence[]): void {
    for (const { name, token } of fences) {
      const [number = ''] = token.split('-')
      const key = `${name}/${number}`
      const entry = this.#pending.get(key) ?? { name, number, count: 0 }
      entry.count++
      if (this.#pending.size < MAX_PENDING_TOKENS) this.#pending.set(key, entry)
    }
    if (!this.#isResting) void this.#sendAndRest()
  }

  /** Sends what is pending. A report that fails is dropped. */
  flush(): Promise<unknown> {
    const entries = [...this.#pending.values()]
    if (entries.length === 0) return this.#sent
    this.#pending.clear()
    const column = (key: 'name' | 'number' | 'count') => arrayOf(entries.map((entry) => String(entry[key])))
    const values = [this.#client, column('name'), column('number'), column('count')]
    return (this.#sent = this.#connections.query({ text: REPORT, values, lane: 'release' }).catch(ignore))
  }

  async #sendAndRest(): Promise<void> {
    this.#isResting = true
    while (this.#pending.size > 0) {
      await this.flush()
      await sleep(REPORT_INTERVAL, undefined, { ref: false })
    }
    this.#isResting = false
  }
}
