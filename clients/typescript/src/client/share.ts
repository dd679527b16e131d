/**
 * Divides fences among workers. A slot of a semaphore makes this process a member of the group, and the
 * server tells each member its quota. That is only advice: the lease of each fence decides who writes.
 */
import { setTimeout as sleep } from 'node:timers/promises'
import { Semaphore } from '../connection/semaphore.ts'
import { now, within } from '../lease/clock.ts'
import { ignore, warn } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'
import type { LeaseProvider } from '../service/acquisition.ts'
import { Waiter } from '../service/waiter.ts'
import { campaign, type Election } from './jobs.ts'
import { Owner, type OwnerSettings } from './owner.ts'

const POLL_INTERVAL = 1000
/** How many acquisitions run at once, so that a member with many fences does not delay its own renewals. */
const MAX_ACQUISITIONS = 4
/** A dead member counts for half of its slot's ttl, so a long ttl must not apply to the slot. */
export const MAX_SLOT_TTL = 30_000
/** After all its work has failed, a member sits out for this many of its slot's ttls. */
const SIT_OUT_TTLS = 10

type NameList = readonly string[] | ReadonlySet<string>

/** The locks that `share` divides, or a function that returns them. */
export type SharedNames = NameList | (() => NameList | PromiseLike<NameList>)

export interface Group extends Omit<OwnerSettings, 'acquisitions' | 'backoffs'> {
  name: string
  names: SharedNames
  /** Acquires a slot. */
  election: Election
  slotTtl: number
  provider: Pick<LeaseProvider, 'share'>
  signal: AbortSignal | undefined
}

export class Member {
  readonly #group: Group
  readonly #settings: OwnerSettings
  readonly #waiter: Waiter
  #names = new Set<string>()
  #namesExpireAt = Infinity
  /** The end of the last time that it sat out for its failures. */
  #sitsOutUntil = -Infinity
  #sitsOut = false
  /** Those that count toward the quota, from the oldest to the newest. */
  readonly #owners = new Map<string, Owner>()
  /** The ends of all owners, also of those that were told to stop. */
  readonly #running = new Set<Promise<void>>()
  /** The steps whose last try has failed. An outage gets one warning, and not one for each poll. */
  readonly #failing = new Set<string>()

  constructor(group: Group) {
    this.#group = group
    this.#settings = { ...group, acquisitions: new Semaphore(MAX_ACQUISITIONS), backoffs: new Map() }
    this.#waiter = new Waiter(Infinity, group.signal)
  }

  /** Returns after the signal was aborted. */
  async run(): Promise<void> {
    const { election, signal, ttl } = this.#group
    const leaving = new AbortController()
    try {
      signal?.throwIfAborted()
      await this.#readNames()
      // This ends with the error of an abort.
      this.#followNames(leaving.signal).catch(ignore)
      // The member keeps its fences while it replaces a lost slot.
      for (let slot; (slot = await campaign(election, signal));) await this.#takePart(slot)
    } catch (error) {
      if (!signal?.aborted) throw error
    } finally {
      leaving.abort()
      // The slot is already released, so the other members have room for each fence that becomes free.
      for (const owner of this.#owners.values()) owner.stop()
      await within<unknown>(ttl, Promise.all(this.#running), ignore)
    }
  }

  async #takePart(slot: Lease): Promise<void> {
    const { name, election, signal } = this.#group
    try {
      while (slot.state === 'held') {
        await this.#attempt(
          `could not balance the group "${name}"`,
          () => this.#balance(slot),
          (error) => election.isTransient(error),
        )
        await this.#waiter.pause(POLL_INTERVAL)
      }
      warn(`this member of the group "${name}" has lost its slot, and acquires another`)
    } finally {
      await slot.releaseAfterWork({ failed: !signal?.aborted })
    }
  }

  /** Runs a step of a poll. It only warns of an error that may pass. */
  async #attempt(
    warning: string,
    step: () => Promise<void>,
    mayPass: (error: unknown) => boolean = () => true,
  ): Promise<void> {
    try {
      await step()
      this.#failing.delete(warning)
    } catch (error) {
      if (this.#group.signal?.aborted || !mayPass(error)) throw error
      if (!this.#failing.has(warning)) warn(`${warning}: ${String(error)}`)
      this.#failing.add(warning)
    }
  }

  /** Runs beside the polls, so that the member notices if the function hangs. */
  async #followNames(signal: AbortSignal): Promise<void> {
    const { name, names } = this.#group
    const warning = `could not read the names of the group "${name}", and keeps the last ones`
    while (typeof names === 'function') {
      await sleep(POLL_INTERVAL, undefined, { signal })
      await this.#attempt(warning, () => this.#readNames())
    }
  }

  async #readNames(): Promise<void> {
    const { names, slotTtl } = this.#group
    const given = typeof names === 'function' ? names() : names
    this.#names = nameSet(await this.#waiter.unlessAborted(Promise.resolve(given)))
    if (typeof names === 'function') this.#namesExpireAt = now() + POLL_INTERVAL + slotTtl
  }

  /** A member that sits out keeps its fences, and takes free ones. The others leave no room for it. */
  #decideWhetherToSitOut(): void {
    const { name, slotTtl } = this.#group
    // After it has sat out, the others need time to give it fences again.
    if (now() > this.#sitsOutUntil + slotTtl && this.#hasOnlyFailingWork()) {
      this.#sitsOutUntil = now() + SIT_OUT_TTLS * slotTtl
    }
    const hasOldNames = now() > this.#namesExpireAt
    const sitsOut = hasOldNames || now() < this.#sitsOutUntil
    if (sitsOut && !this.#sitsOut) {
      const cause = hasOldNames ? 'its names are out of date' : 'all its work fails'
      warn(`this member leaves its part of the group "${name}" to others: ${cause}`)
    }
    this.#sitsOut = sitsOut
  }

  /** Whether the pause of one fence has grown to a ttl, and no other fence is served. */
  #hasOnlyFailingWork(): boolean {
    const isServing = [...this.#owners.values()].some((owner) => owner.isActive && !owner.isRetry)
    const backoffs = [...this.#settings.backoffs.values()]
    return !isServing && backoffs.some(({ pause, until }) => pause >= this.#group.slotTtl && now() < until)
  }

  async #balance(slot: Lease): Promise<void> {
    this.#decideWhetherToSitOut()
    const advise = (held: number, candidates: readonly string[]) => {
      const request = { slot: slot.name, total: this.#names.size, held, candidates, sitsOut: this.#sitsOut }
      return this.#waiter.unlessAborted(this.#group.provider.share(request))
    }
    const { quota } = await advise(0, [])
    // There is no quota while the slot's renewal is late, as after an outage. The member then keeps all.
    this.#keepOldest(quota ?? Infinity)
    if (this.#owners.size >= (quota ?? 0)) return
    const { backoffs } = this.#settings
    for (const name of backoffs.keys()) if (!this.#names.has(name)) backoffs.delete(name)
    const isPausing = (name: string) => now() < (backoffs.get(name)?.until ?? -Infinity)
    const candidates = [...this.#names].filter((name) => !this.#owners.has(name) && !isPausing(name))
    const { free } = await advise(this.#owners.size, candidates)
    for (const name of free) this.#start(name)
  }

  #keepOldest(quota: number): void {
    let kept = 0
    for (const [name, owner] of this.#owners) {
      if (kept < quota && this.#names.has(name) && owner.isActive) {
        kept++
      } else {
        owner.stop()
        this.#owners.delete(name)
      }
    }
  }

  #start(name: string): void {
    const owner = new Owner(name, this.#settings)
    const end = owner.run().finally(() => this.#running.delete(end))
    this.#owners.set(name, owner)
    this.#running.add(end)
  }
}

/** Plain JavaScript can pass anything, for example one name, or the rows of a query. */
function nameSet(names: unknown): Set<string> {
  const isList = typeof names === 'object' && names !== null && Symbol.iterator in names
  const list = isList ? [...(names as Iterable<unknown>)] : undefined
  if (list?.every((name) => typeof name === 'string')) return new Set(list)
  throw new TypeError('the names for share must be an array of strings, or a function that returns one')
}
