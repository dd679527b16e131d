/** Leases that Postgres grants. */
import { hash, randomUUID } from 'node:crypto'
import { Listener } from '../connection/listener.ts'
import { REQUEST_TIMEOUT, type Connections, type Query } from '../connection/pool.ts'
import { arrayOf } from '../drivers.ts'
import { now, within } from '../lease/clock.ts'
import { DATABASE_IDENTITY } from '../lease/database-identity.ts'
import { ignore, isLostAnswer, LockHeld, OpenTransactionError, sqlstate, warn } from '../lease/errors.ts'
import {
  isDue,
  renewalTimeout,
  type Ending,
  type Grant,
  type RunReport,
  type Verdict,
} from '../lease/grant.ts'
import { refusalReason } from '../lease/refusal-reasons.ts'
import { arraysOf, type Fence } from '../lease/token.ts'
import type { Access } from '../lease/transactions.ts'
import {
  heldBy,
  JobSkipped,
  LONGEST_SILENCE,
  type LeaseProvider,
  type LeaseRequest,
  type ShareAdvice,
  type ShareRequest,
} from './acquisition.ts'
import { FENCE_STATUS, holderIn, type FenceStatus, type Holder } from './holder.ts'
import { ExitReleases, forEach, inBatches, releaseCall } from './release-batches.ts'
import { RenewalBatches } from './renewal-batches.ts'
import { Undos } from './undo.ts'
import type { Waiter } from './waiter.ts'

/** The pause of a waiter that Postgres has told none. */
const DEFAULT_PAUSE = 500
/** Between the requests of a job that waits for a run elsewhere. */
const FIRST_JOB_PAUSE = 50
const MAX_JOB_PAUSE = 1000
/** `acquire` may take this long to end the last holder's transactions. */
const LONGEST_TAKEOVER = 5000
/** The caller's wait is over by then, so the name of the holder is not worth more. */
const HOLDERS_TIMEOUT = 2000
const LEFT_OPEN_TIMEOUT = 5000
/**
 * A slower request counts as blocked. Its waiter starts no listener, which could take the role's last
 * connection from the renewals.
 */
const BLOCKED_REQUEST_TIME = 1000

const HOLDERS = `select json_agg(holder)::text from (
  select label, service, expires_at is null as has_no_end from fencegate.fences
  where name = any ($1::text::text[]) and held order by has_no_end desc, name limit 3) holder`

const LEFT_OPEN = `select max(fencegate.left_open(fence, token, waits_for_readers => false))
  from unnest($1::text::text[], $2::text::text[]) held(fence, token)`

const SHARE = `select to_json(advice)::text
  from fencegate.share($1, $2::text::int, $3::text::int, $4::text::text[], $5::text::boolean) advice`

const END_RUN = `select verdict, reason, detail, current_setting('synchronous_standby_names')
  from fencegate.end_run($1, $2,
    failed => $3::text::bool, called_complete => $4::text::bool, end_writers => $5::text::bool)`

/** Of several fences, a failed one matters most. One that is free counts as `running`, so these come last. */
const SKIP_REASON = `select reason, detail, case when reason = 'running' and wanted is not null and not exists (
    select from fencegate.fences where name = fence and held and scheduled_for = wanted) then 'blocked' end
  from (select case when $2::text is not null then fencegate.scheduled_time($2) end) job (wanted),
    unnest($1::text::text[]) fence, fencegate.skip_reason(fence, wanted, backfill => $3::text::bool)
  order by array_position('{failed,superseded,done,running}', reason) limit 1`

/** Postgres did not grant the lease. */
interface Refusal {
  pause: number
  /** Whether the holder has an external lock, whose end Postgres does not know. */
  isExternal?: boolean
}

interface HolderRow {
  label: string | null
  service: string | null
  has_no_end: boolean
}

export class PostgresLeases implements LeaseProvider {
  readonly #connections: Connections
  readonly #listener: Listener
  readonly #renewals: RenewalBatches
  readonly #exitReleases: ExitReleases
  readonly #undos = new Undos()

  constructor(connections: Connections) {
    this.#connections = connections
    this.#listener = new Listener(connections)
    this.#renewals = new RenewalBatches(connections)
    this.#exitReleases = new ExitReleases(connections)
  }

  async acquire(request: LeaseRequest, waiter: Waiter): Promise<Grant> {
    // By the nonce Postgres knows this waiter's place in the queue, and finds a lease whose answer was lost.
    const nonce = request.job?.nonce ?? randomUUID()
    const began = now()
    let answeredAt = -Infinity
    let attempt: Promise<Grant | Refusal> | undefined
    let unsubscribe: (() => void) | undefined
    let hasWarned = false
    let jobPause = FIRST_JOB_PAUSE
    try {
      for (;;) {
        const wait = waiter.remaining
        const requestedAt = now()
        attempt = this.#tryToAcquire(request, nonce, wait)
        const answer = await waiter.unlessAborted(attempt).catch((error: unknown): undefined => {
          // A waiter goes on while Postgres restarts.
          if (wait === 0 || !isLostAnswer(error) || now() - answeredAt > LONGEST_SILENCE) throw error
        })
        if (answer && 'fences' in answer) return answer
        if (answer) answeredAt = now()
        if (request.job) {
          const skip = answer && (await waiter.unlessAborted(this.#skipped(request)))
          if (skip && (skip.isFinal || wait === 0)) throw skip
          // Jobs have no queue.
          await waiter.pause(jobPause)
          jobPause = Math.min(2 * jobPause, MAX_JOB_PAUSE)
          continue
        }
        if (wait === 0) {
          // A call that only tries is spared the further query.
          throw waiter.isPatient || answer?.isExternal
            ? await this.#lockHeld(request)
            : new LockHeld(request.names)
        }
        if (answer?.isExternal && !hasWarned) {
          hasWarned = true
          warn(`waiting, because ${(await this.#lockHeld(request)).message}`)
        }
        if (now() - requestedAt < BLOCKED_REQUEST_TIME) {
          unsubscribe ??= this.#listener.subscribe(nonce, () => waiter.wake())
        }
        const pause = answer?.pause ?? DEFAULT_PAUSE
        // Two slots that are released at once notify the same waiter. The next one has to poll.
        await waiter.pause(request.limit || !unsubscribe ? pause : this.#listener.stretch(pause))
      }
    } catch (error) {
      // A job repeats its request after an outage, and its nonce must not be given up meanwhile.
      if (request.job ? waiter.signal?.aborted : !(error instanceof LockHeld)) {
        const giveUp = (answer?: Grant | Refusal) =>
          this.#undos.run(request, () => this.#giveUp(request, nonce, answer))
        void attempt?.then(giveUp, () => (this.hasLostAnswerSince(began) ? giveUp() : undefined))
      }
      throw error
    } finally {
      unsubscribe?.()
    }
  }

  /** Returns the error for the end of a wait. It names the holders, if Postgres tells in time. */
  async #lockHeld({ names, limit }: LeaseRequest): Promise<LockHeld> {
    const slots = Array.from({ length: limit ?? 0 }, (_, place) => `${names.join()}.slot-${place + 1}`)
    const values = [arrayOf(limit ? slots : names)]
    const reply = this.#connections.query({
      text: HOLDERS,
      values,
      lane: 'acquire',
      timeout: HOLDERS_TIMEOUT,
    })
    const [json] = (await within(HOLDERS_TIMEOUT, reply, ignore).catch(ignore))?.row ?? []
    const holders = typeof json === 'string' ? (JSON.parse(json) as HolderRow[]) : []
    const external = holders.find(({ has_no_end }) => has_no_end)
    if (!external)
      return heldBy(
        names,
        holders.map(({ label }) => label),
      )
    const client = `a client of ${external.service ?? 'another service'}`
    return new LockHeld(names, client, 'if it is gone, call fencegate.force_release')
  }

  /** Returns the grant for the token of an external lock, which has no end in Postgres. */
  externalGrant(fence: Fence): Grant {
    return this.#grant([fence], Infinity, 0)
  }

  /** Throws the refusal of the server unless the token may write now. */
  async check({ name, token }: Fence): Promise<void> {
    const text = 'select 1 where fencegate.enter($1, $2)'
    await this.#connections.queryWithRetry({ text, values: [name, token], lane: 'acquire' })
  }

  /** Waits for a takeover that has terminated a session under these tokens, as a release does. */
  async awaitTakeover(fences: readonly Fence[]): Promise<void> {
    // An adopted token may be a list.
    const tokens = new Set(fences.flatMap(({ token }) => token.split(' ')))
    const waits = [...tokens].map((token) =>
      this.#connections.queryWithRetry({
        text: 'select pg_advisory_xact_lock($1::text::bigint)::text',
        values: [takeoverLock(token)],
        lane: 'release',
      }),
    )
    await within<unknown>(LONGEST_TAKEOVER, Promise.allSettled(waits), ignore)
  }

  async identity(): Promise<string | undefined> {
    const { row } = await this.#connections.queryWithRetry({
      text: DATABASE_IDENTITY,
      values: [],
      lane: 'acquire',
    })
    return row[0] as string | undefined
  }

  /** Returns what the open transactions under these tokens have done. A writer gets half a second to end. */
  async leftOpen(fences: readonly Fence[]): Promise<Access> {
    const query = { text: LEFT_OPEN, values: arraysOf(fences), timeout: LEFT_OPEN_TIMEOUT }
    const { row } = await this.#connections.queryWithRetry({ ...query, lane: 'release' })
    return (row[0] ?? 'none') as Access
  }

  /** Ends a run, whichever provider has granted its lease. Of several fences, the first failure counts. */
  async endRun(fences: readonly Fence[], report: RunReport): Promise<Verdict | undefined> {
    let verdict: Verdict | undefined
    for (const fence of fences) {
      if (verdict?.hasSucceeded === false) await this.#endRun(fence, { ...report, failed: true })
      else verdict = await this.#endRun(fence, report)
    }
    return verdict
  }

  async #endRun(fence: Fence, report: RunReport): Promise<Verdict> {
    const { failed, calledComplete, hasReaders } = report
    const values = [fence.name, fence.token, ...[failed, calledComplete, !hasReaders].map(String)]
    try {
      // If a gateway has granted the lease, this may be the first query.
      const request = () =>
        this.#connections.queryWithRetry({ text: END_RUN, values, lane: 'release', checksSchema: true })
      const first = await request()
      // The wait for a standby may have been cancelled. A repeated call waits again.
      const { row } = first.row[3] && !this.#connections.seesWarnings ? await request() : first
      const [verdict, reason, detail] = row
      return { hasSucceeded: verdict === 'succeeded', reason: String(reason), detail: String(detail) }
    } catch (error) {
      // There is no verdict while a transaction that the guard has not seen may still commit.
      if (hasReaders && sqlstate(error) === '55006')
        return this.#endRun(fence, { ...report, hasReaders: false })
      throw error
    }
  }

  async holder(name: string): Promise<Holder | undefined> {
    const { row } = await this.#connections.queryWithRetry({
      text: FENCE_STATUS,
      values: [name],
      lane: 'acquire',
    })
    return typeof row[0] === 'string' ? holderIn(JSON.parse(row[0]) as FenceStatus) : undefined
  }

  async share({ slot, total, held, candidates, sitsOut }: ShareRequest): Promise<ShareAdvice> {
    const values = [slot, String(total), String(held), arrayOf(candidates), String(sitsOut)]
    const { row } = await this.#connections.queryWithRetry({ text: SHARE, values, lane: 'acquire' })
    return JSON.parse(String(row[0])) as ShareAdvice
  }

  hasLostAnswerSince(time: number): boolean {
    return this.#connections.unansweredAt >= time
  }

  async isCurrent(fence: Fence): Promise<boolean> {
    try {
      await this.check(fence)
      return true
    } catch (error) {
      const reason = refusalReason(error)
      if (!reason) throw error
      return !reason.isFinal
    }
  }

  async close(): Promise<void> {
    this.#undos.close()
    await this.#listener.close()
    await this.#connections.close()
  }

  async #tryToAcquire(request: LeaseRequest, nonce: string, wait: number): Promise<Grant | Refusal> {
    const timeout = Math.min(wait + LONGEST_TAKEOVER, REQUEST_TIMEOUT)
    try {
      const { row, sentAt } = await this.#connections.queryWithRetry({
        ...acquisition(request, nonce, wait > 0),
        timeout,
        checksSchema: true,
      })
      const [tokens, pause, slot] = row
      if (typeof tokens !== 'string') return { pause: Number(pause) }
      const names = typeof slot === 'string' ? [slot] : request.names
      const fences = tokens.split(' ').map((token, place) => ({ name: names[place] ?? '', token }))
      const grant = this.#grant(fences, request.ttl, sentAt)
      // After a slow response, the work must not begin with a lease that seems lost.
      const term = isDue(grant) ? await grant.renew(renewalTimeout(grant.ttl)).catch(() => grant) : grant
      return term ? { ...grant, ...term } : { pause: 0 }
    } catch (error) {
      if (sqlstate(error) === '22007' && request.job) throw badScheduledTime(error)
      if (sqlstate(error) !== 'ZF007') throw error
      return { pause: DEFAULT_PAUSE, isExternal: true }
    }
  }

  async #skipped({ names, job }: LeaseRequest): Promise<JobSkipped> {
    const values = [arrayOf(names), job?.scheduledTime ?? null, String(job?.backfill ?? false)]
    const lookup = this.#connections.queryWithRetry({ text: SKIP_REASON, values, lane: 'acquire' })
    // The job is skipped even if its reason stays unknown.
    const [reason, detail, blocked] = (await lookup.catch(ignore))?.row ?? []
    return new JobSkipped(names, reason, detail, blocked === 'blocked')
  }

  /** Leaves the queue. The lock may be granted all the same. */
  async #giveUp(request: LeaseRequest, nonce: string, answer?: Grant | Refusal): Promise<void> {
    const last = answer && 'fences' in answer ? answer : await this.#tryToAcquire(request, nonce, 0)
    if ('fences' in last) await last.release({ unused: true })
  }

  #grant(fences: readonly Fence[], ttl: number, sentAt: number): Grant {
    return {
      fences,
      ttl,
      deadline: sentAt + ttl,
      renew: async (timeout) => {
        const times = await Promise.all(fences.map((fence) => this.#renewals.renew(fence, timeout)))
        return times.every((time) => time !== undefined)
          ? { ttl, deadline: Math.min(...times) + ttl }
          : undefined
      },
      release: (ending) => this.#release(fences, ending),
      releaseAtExit: (ending) => this.#exitReleases.add(fences, ending),
    }
  }

  async #release(fences: readonly Fence[], ending: Ending): Promise<boolean> {
    const call = releaseCall(ending, false)
    // If the first answer was lost, the lease may be released already. Then no newer token exists.
    // If the token is still current, only the release may answer: a failover may have broken the lease.
    // On a standby, only the error of the release counts as an outage.
    const repeated = `case when pg_is_in_recovery() then ${call}
      when (fencegate.refusal(fence, sha256(convert_to(token, 'UTF8')))).reason = 'stale'
      then ${call} or (fencegate.fence_state(fence)).number = split_part(token, '-', 1)::bigint
      else ${call} end`
    const batches = inBatches(fences)
    try {
      let wasHeld = true
      for (const batch of batches) {
        const { row } = await this.#connections.queryWithRetry(forEach(batch, call), forEach(batch, repeated))
        wasHeld &&= row[0] === 'yes'
      }
      return wasHeld
    } catch (error) {
      if (sqlstate(error) !== '55006') throw error
      // If this release fails too, the releaser repeats it with the same object: never as a success.
      ending.failed = true
      for (const batch of batches) await this.#connections.query(forEach(batch, releaseCall(ending, true)))
      throw new OpenTransactionError(fences.map(({ name }) => name).join(', '), error)
    }
  }
}

function acquisition(request: LeaseRequest, nonce: string, waits: boolean): Query {
  const { names, ttl, label, once, limit, job } = request
  if (job?.scheduledTime !== undefined) {
    const text = `select fencegate.acquire_once_for($1, fencegate.scheduled_time($2), $3, $4, $5,
      backfill => $6::text::bool, exactly_once => $7::text::bool)`
    const flags = [job.backfill ?? false, job.exactlyOnce ?? false].map(String)
    const values = [names[0] ?? '', job.scheduledTime, `${ttl} ms`, label, nonce, ...flags]
    return { text, values, lane: 'acquire' }
  }
  const pause = 'extract(epoch from pause)::float8 * 1000 as pause'
  const values = [`${ttl} ms`, label, nonce, String(waits)]
  if (limit !== undefined) {
    const text = `select token, ${pause}, fence
      from fencegate.acquire_slot($1, $6, $2, $3, $4, $5::text::bool)`
    return { text, values: [names[0] ?? '', ...values, String(limit)], lane: 'acquire' }
  }
  const reservation = once === undefined ? null : `${once} ms`
  const text = `select array_to_string(tokens, ' '), ${pause} from fencegate.acquire_many(
    $1::text::text[], $2, $3, $4, $5::text::bool, once => $6)`
  return { text, values: [arrayOf(names), ...values, reservation], lane: 'acquire' }
}

/** The same as fencegate.takeover_lock, which only the owner of the schema may call. */
function takeoverLock(token: string): string {
  return String(~hash('sha256', token, 'buffer').readBigInt64BE())
}

function badScheduledTime(cause: unknown): RangeError {
  const { message, hint } = cause as Error & { hint?: string }
  return new RangeError(hint ? `${message}. ${hint}` : message, { cause })
}
