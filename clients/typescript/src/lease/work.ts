/**
 * Work that a function returns instead of doing it. A generator runs in the context of the code that iterates
 * it, and so without the lease of the function that has returned it.
 *
 * - If the lease outlives the call, as with `wrap` and `adopt`, a returned generator runs under that lease.
 * - Otherwise a generator function is an error, because none of its body would run under the lock.
 * - A scheduled job waits for an array of promises, because it would otherwise be done without its writes.
 * - Other unfinished work gets one warning, because it may be meant to follow the lock.
 *   That includes streams, observables, and arrays of query builders: use `await Promise.all(queries)`.
 *
 * Work inside another value, as in `return { rows: generator }`, is not found. Nor does `wrap` find a
 * generator in a promise, unless the wrapped function is declared `async`.
 */
import { Readable } from 'node:stream'
import { types } from 'node:util'
import type { ContextLease } from './context-lease.ts'
import { isThenable, withAddedLeases } from './context.ts'
import { warnOnce } from './errors.ts'

/** Plain JavaScript can pass anything, for example `work()` instead of `work`. */
export function requireFunction(work: unknown): void {
  if (typeof work === 'function') return
  throw new TypeError(
    'the work must be a function, and follow the options: pass `() => work()`, not `work()`',
  )
}

/** Throws unless the work can run within its call. Check this before anything is acquired or reserved. */
export function requireWork(work: unknown): void {
  requireFunction(work)
  if (!isGeneratorFunction(work)) return
  throw new TypeError('a generator would run without the lock: pass the function that iterates it')
}

/** Returns a description of the value if it is work that may not have ended. */
export function unfinishedWork(value: unknown): string | undefined {
  if (typeof value !== 'object' || value === null) return undefined
  if (isThenable(value)) return 'a promise'
  if (types.isGeneratorObject(value)) return 'a generator'
  if (Array.isArray(value)) return isThenable(value[0]) ? 'an array of promises or queries' : undefined
  if (value instanceof Readable && !value.readable) return undefined
  if (Symbol.asyncIterator in value) return 'a stream'
  return 'subscribe' in value && 'pipe' in value ? 'an observable' : undefined
}

export function warnOfReturnedWork(result: unknown): void {
  const kind = unfinishedWork(result)
  if (!kind) return
  warnOnce(
    `the work has returned ${kind}, and the lock does not cover what has yet to run: ` +
      'if it needs the lock, iterate or await it inside the work',
  )
}

/**
 * If the result is an array with promises, as from `items.map(async ...)`, waits until all of them have
 * settled, and throws the first error among them. Other thenables only get the warning: a query builder of
 * Knex or Drizzle runs its query at each call of `then`, and the work may already have awaited it.
 */
export async function awaitElements<T>(result: T): Promise<T> {
  if (!Array.isArray(result)) return result
  const promises = result.filter(isPlainPromise)
  await Promise.allSettled(promises)
  await Promise.all(promises)
  warnOfReturnedWork(result.filter((element) => isThenable(element) && !isPlainPromise(element)))
  return result
}

/** False for a subclass, which may be lazy, as a query of postgres.js is. */
function isPlainPromise(value: unknown): value is Promise<unknown> {
  if (!types.isPromise(value) || Object.hasOwn(value, 'then')) return false
  // Not a comparison with `Promise.prototype`: under Jest, Node.js's own promises come from another realm.
  return Object.getPrototypeOf(Object.getPrototypeOf(Object.getPrototypeOf(value))) === null
}

/** Returns the result of `work`. If that is a generator, its steps run under `leases` from now on. */
export function bindGenerator<T>(result: T, work: unknown, leases: readonly ContextLease[]): T {
  if (!types.isGeneratorObject(result)) return result
  // A function that has done its work may return a generator that is meant to follow the lock.
  const applies = (lease: ContextLease) =>
    isGeneratorFunction(work) || lease.state !== 'released' || !lease.isOver
  for (const method of ['next', 'return', 'throw'] as const) {
    const resume = result[method].bind(result) as (value: unknown) => unknown
    const step = (value: unknown) => {
      if (!leases.every(applies)) warnOfReturnedWork(result)
      return withAddedLeases(leases.filter(applies), () => resume(value))
    }
    Reflect.defineProperty(result, method, { value: step, configurable: true, writable: true })
  }
  return result
}

function isGeneratorFunction(work: unknown): boolean {
  // The tag alone proves nothing: a decorator that iterates the generator may have copied its prototype.
  const { name, [Symbol.toStringTag]: tag } = work as { name: unknown; [Symbol.toStringTag]?: unknown }
  const isBound = String(name).startsWith('bound ') && String(tag).endsWith('GeneratorFunction')
  return isBound || types.isGeneratorFunction(work)
}
