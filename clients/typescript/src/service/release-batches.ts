/** Releases many fences with few statements. One for all of them could exceed Postgres' lock table. */
import type { Connections, Query } from '../connection/pool.ts'
import type { Ending, ExitBatch } from '../lease/grant.ts'
import { arraysOf, type Fence } from '../lease/token.ts'

/** The release of a fence takes up to two entries of the lock table. */
const MAX_BATCH_FENCES = 100

/** Sorts the fences as an acquisition does, so that the two cannot deadlock. */
export function inBatches(fences: readonly Fence[]): Fence[][] {
  const sorted = [...fences].sort((a, b) => (a.name < b.name ? -1 : 1))
  return Array.from({ length: Math.ceil(sorted.length / MAX_BATCH_FENCES) }, (_, index) =>
    sorted.slice(index * MAX_BATCH_FENCES, (index + 1) * MAX_BATCH_FENCES),
  )
}

/** Collects the leases of a client at the exit. One at a time, they would delay it, or stay held. */
export class ExitReleases implements ExitBatch {
  readonly #connections: Connections
  readonly #fencesByCall = new Map<string, Fence[]>()

  constructor(connections: Connections) {
    this.#connections = connections
  }

  add(fences: readonly Fence[], ending: Ending): this {
    const call = releaseCall(ending, true)
    const group = this.#fencesByCall.get(call) ?? []
    for (const fence of fences) group.push(fence)
    this.#fencesByCall.set(call, group)
    return this
  }

  release(): Promise<unknown>[] {
    return this.#takeBatches().flatMap(({ fences, query }) => {
      const reply = this.#connections.queryWithRetry(query)
      return fences.map(() => reply)
    })
  }

  send(): void {
    this.#connections.sendAtExit(this.#takeBatches().map(({ query }) => query))
  }

  #takeBatches(): { fences: Fence[]; query: Query }[] {
    const groups = [...this.#fencesByCall]
    this.#fencesByCall.clear()
    return groups.flatMap(([call, all]) =>
      inBatches(all).map((fences) => ({ fences, query: forEach(fences, call) })),
    )
  }
}

export function releaseCall({ failed = false, unused = false }: Ending, endsWriters: boolean): string {
  return `fencegate.release(fence, token, ${endsWriters}, ${unused}, failed => ${failed})`
}

/** A statement that evaluates `condition` for each `fence` and `token`, and returns `yes` if all are true. */
export function forEach(fences: readonly Fence[], condition: string): Query {
  const [only] = fences
  // Programs can tell their driver to return booleans in another form.
  if (only && fences.length === 1) {
    const text = `select case when ${condition} then 'yes' end
      from (select $1::text, $2::text) held(fence, token)`
    return { text, values: [only.name, only.token], lane: 'release' }
  }
  const text = `select case when bool_and(${condition}) then 'yes' end
    from unnest($1::text::text[], $2::text::text[]) held(fence, token)`
  return { text, values: arraysOf(fences), lane: 'release' }
}
