/**
 * Leases of the `fencegate run` processes around this one. A job that locks their fence would wait for
 * itself.
 */
import { LockHeld } from '../lease/errors.ts'
import { ENDLESS, type Grant } from '../lease/grant.ts'
import { isToken, type Fence } from '../lease/token.ts'
import {
  JobSkipped,
  type LeaseProvider,
  type LeaseRequest,
  type ShareAdvice,
  type ShareRequest,
} from './acquisition.ts'
import type { Holder } from './holder.ts'
import type { Waiter } from './waiter.ts'

/** Adopts what `fencegate run` holds, and asks another provider for the rest. */
export class OuterLeases implements LeaseProvider {
  readonly #provider: LeaseProvider
  readonly #judge: LeaseProvider
  /** The calls of this process still exclude each other. By fence, those that wait for the present one. */
  readonly #inUse = new Map<string, Set<Waiter>>()

  /** @param judge Says whether a token is current. A gateway asks for a right that its client may lack. */
  constructor(provider: LeaseProvider, judge: LeaseProvider = provider) {
    this.#provider = provider
    this.#judge = judge
  }

  async acquire(request: LeaseRequest, waiter: Waiter): Promise<Grant> {
    const outer: Fence[] = []
    // The same name may be another fence in another database.
    for (const fence of outerFences(request)) if (await this.isCurrent(fence)) outer.push(fence)
    if (outer.length === 0) return this.#provider.acquire(request, waiter)
    if (request.job?.scheduledTime !== undefined) {
      throw new TypeError(
        `\`fencegate run\` holds the lock "${request.names.join()}", and only its release can store the ` +
          'scheduled time: pass --once-for to `fencegate run`, and call lock() in place of onceFor()',
      )
    }
    for (const { name, token } of outer) {
      if (request.once !== undefined && !coversPeriod(token, request.once)) {
        throw new TypeError(
          `\`fencegate run\` holds the lock "${name}", so only it can enforce the period: pass it --once ` +
            'with at least this period, or --once-for',
        )
      }
    }
    await this.#reserve(outer, request, waiter)
    try {
      const names = request.limit
        ? []
        : request.names.filter((name) => !outer.some((fence) => fence.name === name))
      const own = names.length > 0 ? await this.#provider.acquire({ ...request, names }, waiter) : undefined
      return this.#combine(outer, own)
    } catch (error) {
      this.#free(outer)
      throw error
    }
  }

  holder(name: string): Promise<Holder | undefined> {
    return this.#provider.holder(name)
  }

  share(request: ShareRequest): Promise<ShareAdvice> {
    return this.#provider.share(request)
  }

  hasLostAnswerSince(time: number): boolean {
    return this.#provider.hasLostAnswerSince(time)
  }

  isCurrent(fence: Fence): Promise<boolean> {
    return this.#judge.isCurrent(fence)
  }

  close(): Promise<void> {
    return this.#provider.close()
  }

  #combine(outer: readonly Fence[], own: Grant | undefined): Grant {
    const adopted = adoptedGrant(outer, this)
    let reserved = outer
    return {
      ...(own ?? adopted),
      hasOuterFence: true,
      fences: [...outer, ...(own?.fences ?? [])],
      renew: async (timeout) => (await adopted.renew(timeout)) && (own ? own.renew(timeout) : ENDLESS),
      release: async (ending) => {
        this.#free(reserved)
        reserved = []
        const wasHeld = (await own?.release(ending)) ?? true
        return wasHeld && (await adopted.renew(Infinity)) !== undefined
      },
    }
  }

  async #reserve(fences: readonly Fence[], { job }: LeaseRequest, waiter: Waiter): Promise<void> {
    for (;;) {
      const used = fences.find(({ name }) => this.#inUse.has(name))
      if (!used) break
      if (job) throw new JobSkipped([used.name], 'running', `${used.name} is running in this process`)
      if (waiter.remaining === 0) throw new LockHeld([used.name], 'another call in this process')
      this.#inUse.get(used.name)?.add(waiter)
      await waiter.pause(Infinity)
    }
    for (const { name } of fences) this.#inUse.set(name, new Set())
  }

  #free(fences: readonly Fence[]): void {
    for (const { name } of fences) {
      for (const waiter of this.#inUse.get(name) ?? []) waiter.wake()
      this.#inUse.delete(name)
    }
  }
}

/** The lease of another process. In place of a renewal, it asks whether the tokens are current. */
export function adoptedGrant(fences: readonly Fence[], provider: LeaseProvider): Grant {
  return {
    fences,
    ...ENDLESS,
    isAdopted: true,
    async renew() {
      for (const fence of fences) if (!(await provider.isCurrent(fence))) return undefined
      return ENDLESS
    },
    release: () => Promise.resolve(true),
  }
}

/**
 * Returns whether the `fencegate run` with this token starts its job at most once in the period. In the
 * variable, the token of a scheduled job is followed by `/once/MILLISECONDS`.
 */
function coversPeriod(token: string, period: number): boolean {
  const found = new RegExp(`/${token}/once/(\\d+)(/|$)`).exec(process.env['FENCEGATE_LEASES'] ?? '')
  return found !== null && Number(found[1]) >= Math.round(period)
}

/** The variable is `fence/token/fence/token`, the innermost lease last. Invalid parts are left out. */
function outerFences({ names, limit }: LeaseRequest): Fence[] {
  const parts = process.env['FENCEGATE_LEASES']?.split('/') ?? []
  const fences = new Map<string, Fence>()
  for (let place = 0; place < parts.length; place += 2) {
    const [name = '', token = ''] = parts.slice(place)
    const [, base = '', slot] = /^(.*)\.slot-([1-9]\d*)$/.exec(name) ?? []
    const wanted = limit === undefined ? name : Number(slot) <= limit ? base : undefined
    if (wanted !== undefined && names.includes(wanted) && isToken(token)) fences.set(wanted, { name, token })
  }
  return [...fences.values()]
}
