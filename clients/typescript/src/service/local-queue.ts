import type { Waiter } from './waiter.ts'

/** The calls in this program that wait for the same locks, in order. Only the first one polls. */
export class LocalQueues {
  readonly #queues = new Map<string, Set<Waiter>>()

  join(name: string, waiter: Waiter): void {
    this.#queues.set(name, (this.#queues.get(name) ?? new Set<Waiter>()).add(waiter))
  }

  leave(name: string, waiter: Waiter): void {
    const wasFirst = this.first(name) === waiter
    const queue = this.#queues.get(name)
    queue?.delete(waiter)
    if (queue?.size === 0) this.#queues.delete(name)
    if (wasFirst) this.first(name)?.wake()
  }

  first(name: string): Waiter | undefined {
    const [waiter] = this.#queues.get(name) ?? []
    return waiter
  }
}
