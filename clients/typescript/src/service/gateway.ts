/** Leases that a gateway grants, from its lock service. */
import { createHash, randomBytes } from 'node:crypto'
import { GatewayError, type Gateways, type Request, type Response } from '../connection/http.ts'
import { now } from '../lease/clock.ts'
import { ignore, LockHeld, warn } from '../lease/errors.ts'
import { ENDLESS, isDue, renewalTimeout, type Ending, type Grant, type Term } from '../lease/grant.ts'
import { REFUSAL_REASONS } from '../lease/refusal-reasons.ts'
import { isToken, type Fence } from '../lease/token.ts'
import {
  heldBy,
  isTransient,
  JobSkipped,
  LONGEST_SILENCE,
  type LeaseProvider,
  type LeaseRequest,
  type ShareAdvice,
  type ShareRequest,
} from './acquisition.ts'
import { holderIn, type FenceStatus, type Holder } from './holder.ts'
import { Undos } from './undo.ts'
import { verdictOfRelease } from './verdict.ts'
import type { Waiter } from './waiter.ts'

const REQUEST_TIMEOUT = 10_000
/** Added to the `wait` of an acquisition. */
const ACQUIRE_TIMEOUT = 30_000
/** Of one request. Many proxies give up after a minute. */
const LONGEST_WAIT = 50_000
/** A request that breaks off sooner was not ended by a proxy's timeout. */
const MIN_PROXY_TIMEOUT = 5000
const ABANDON_WAIT = 1000
/** Between the requests for a fence whose holder has a lock that the gateway cannot wait for. */
const EXTERNAL_PAUSE = 500
const HELD = ['lock-held', 'lock-external']
const MILLISECONDS: Record<string, number> = { day: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 }

export const LEASE_IS_OVER: string[] = ['lease-lost', ...refusalProblems({ isFinal: true })]
export const LEASE_NEEDS_RENEWAL: string[] = refusalProblems({ isFinal: false })

interface Release extends Ending {
  /** The gateway has to store the verdict of a run before it frees the external lock. */
  endsRun?: boolean
}

export class GatewayLeases implements LeaseProvider {
  readonly #gateways: Gateways
  readonly #undos = new Undos()

  constructor(gateways: Gateways) {
    this.#gateways = gateways
  }

  async acquire(request: LeaseRequest, waiter: Waiter): Promise<Grant> {
    for (;;) {
      const fences: Fence[] = []
      const timers: NodeJS.Timeout[] = []
      let grant: Grant | undefined
      try {
        let term = ENDLESS
        for (const name of request.names) {
          const response = await this.#waitFor(name, request, waiter)
          const fence = fenceIn(response)
          fences.push(fence)
          const own = termIn(response)
          term = shortest([term, own])
          // The first locks have to last while the client waits for the others.
          const renew = () => this.#renewAll([fence], renewalTimeout(own.ttl), true).catch(ignore)
          timers.push(setInterval(() => void renew(), own.ttl / 4))
        }
        // The ttl counts from before the wait. The gateway may just be slow, so this renewal gets more time.
        const fresh = isDue(term) ? await this.#renewAll(fences, REQUEST_TIMEOUT, true) : term
        if (fresh) return (grant = this.#grant(request, fences, fresh))
      } finally {
        timers.forEach(clearInterval)
        if (!grant) await waiter.unlessAborted(this.#releaseAll(fences, { unused: true }).catch(ignore))
      }
      // The lease has ended before its use. That is no reason to skip a job.
      if (request.job) throw new GatewayError('the lease ended before the job could begin', true)
      if (waiter.remaining === 0) throw new LockHeld(request.names)
    }
  }

  async holder(name: string): Promise<Holder | undefined> {
    const request: Request = { method: 'GET', path: pathOf(name), lane: 'acquire', timeout: REQUEST_TIMEOUT }
    try {
      const { body } = await this.#gateways.repeat(() => request)
      return holderIn(body as unknown as FenceStatus)
    } catch (error) {
      if (isProblem(error, ['fence-not-found'])) return undefined
      throw error
    }
  }

  async share({ slot, total, held, candidates, sitsOut }: ShareRequest): Promise<ShareAdvice> {
    const body = { total, held, candidates, sits_out: sitsOut }
    const request = { method: 'POST', path: `${pathOf(slot)}/share`, body, timeout: REQUEST_TIMEOUT }
    const response = await this.#gateways.repeat(() => ({ ...request, lane: 'acquire' }))
    return response.body as unknown as ShareAdvice
  }

  hasLostAnswerSince(time: number): boolean {
    return this.#gateways.unansweredAt >= time
  }

  async isCurrent({ name, token }: Fence): Promise<boolean> {
    const request = { method: 'POST', path: `${pathOf(name)}/check`, token, timeout: REQUEST_TIMEOUT }
    try {
      await this.#gateways.repeat(() => ({ ...request, lane: 'acquire' }))
    } catch (error) {
      if (isProblem(error, LEASE_IS_OVER)) return false
      if (!isProblem(error, LEASE_NEEDS_RENEWAL)) throw error
    }
    return true
  }

  close(): Promise<void> {
    this.#undos.close()
    this.#gateways.close()
    return Promise.resolve()
  }

  async #waitFor(name: string, request: LeaseRequest, waiter: Waiter): Promise<Response> {
    // With the same nonce, a request whose answer was lost gets the same lease again.
    const nonce = request.job ? nonceFor(name, request.job.nonce) : randomBytes(16).toString('hex')
    const ask = (wait: number) => acquisition(name, request, nonce, wait)
    const began = now()
    let hasWarned = false
    let longestWait = LONGEST_WAIT
    // The first request does not wait, so that a burst of calls for free locks shares a few connections.
    for (let longest = 0; ; longest = longestWait) {
      let sentAt = 0
      let wait = 0
      const next = () => {
        sentAt = now()
        wait = Math.min(waiter.remaining, longest)
        return { ...ask(wait), signal: waiter.signal }
      }
      const isCutOff = (error: unknown) => mayBeProxyTimeout(error, now() - sentAt, wait)
      try {
        const patience = Math.min(waiter.remaining, LONGEST_SILENCE)
        const response = await this.#gateways.repeat(next, patience, isCutOff)
        if (isToken(String(response.body['token']))) return response
        throw new GatewayError('the answer has no token: check the URL of the gateway', false)
      } catch (error) {
        if (isCutOff(error)) {
          longestWait = ((now() - sentAt) * 3) / 4
          continue
        }
        // A job repeats its request after an outage, and its nonce must not be given up meanwhile.
        const isOutage = isTransient(error) && !isProblem(error, HELD) && !request.job
        if (waiter.signal?.aborted || (isOutage && this.hasLostAnswerSince(began))) {
          void this.#undos.run(request, () => this.#abandon(ask(ABANDON_WAIT)))
        }
        waiter.signal?.throwIfAborted()
        if (request.job?.scheduledTime !== undefined && isProblem(error, ['body-malformed'])) {
          throw new RangeError(error.message, { cause: error })
        }
        if (!isProblem(error, HELD)) throw error
        const isExternal = error.problem === 'lock-external'
        const reason = isExternal ? 'running' : error.skipReason
        const isBlocked = isExternal ? request.job?.scheduledTime !== undefined : error.details['blocked']
        const skip = request.job && new JobSkipped([name], reason, error.detail, isBlocked === true)
        if (skip && (skip.isFinal || waiter.remaining === 0)) throw skip
        if (waiter.remaining === 0) {
          throw isExternal ? new LockHeld([name], undefined, error.message) : heldBy([name], [error.holder])
        }
        if (isExternal && !hasWarned) warn(`waiting for the lock "${name}", because ${error.message}`)
        hasWarned ||= isExternal
        if (longest > 0) await waiter.pause(isExternal ? EXTERNAL_PAUSE : Math.min(error.retryAfter, 50))
      }
    }
  }

  /** The gateway may grant the lease while the caller gives up. */
  async #abandon(request: Request): Promise<void> {
    try {
      await this.#release(fenceIn(await this.#gateways.send(request)), { unused: true })
    } catch (error) {
      if (!isProblem(error, HELD)) throw error
    }
  }

  #grant({ names, job }: LeaseRequest, fences: readonly Fence[], term: Term): Grant {
    const release = async (ending: Ending) => {
      // A release succeeds with a stale token, too. Only a renewal tells whether the lease has lasted.
      const renew = () => this.#renewAll(fences, renewalTimeout(term.ttl), false)
      const isRenewed = await renew().catch(renew).then(Boolean, ignore)
      const failed = ending.failed || isRenewed === false
      const responses = await this.#releaseAll(fences, { ...ending, failed, endsRun: job !== undefined })
      const response = responses.find((each) => each?.headers['run-succeeded'] === 'false') ?? responses[0]
      return { wasHeld: isRenewed ?? now() < term.deadline, headers: response?.headers ?? {} }
    }
    return {
      fences,
      ...term,
      // No other lease waits behind this request, so only its own ttl limits it.
      renew: async () => {
        const renewed = await this.#renewAll(fences, renewalTimeout(term.ttl), false)
        term = renewed ?? term
        return renewed
      },
      release: async (ending) => (await release(ending)).wasHeld,
      endRun: async (report) => {
        const { wasHeld, headers } = await release({ failed: report.failed || report.calledComplete })
        if (!headers['run-succeeded']) return undefined
        const hasSucceeded = headers['run-succeeded'] === 'true'
        const reason = headers['run-reason']?.toString()
        return verdictOfRelease(names.join(), report, { hasSucceeded, wasHeld, reason })
      },
    }
  }

  /** @param repeats Whether to try again after a failure. For a lease in use, the renewer does that. */
  async #renewAll(fences: readonly Fence[], timeout: number, repeats: boolean): Promise<Term | undefined> {
    const renew = async ({ name, token }: Fence) => {
      const request: Request = { method: 'PUT', path: `${pathOf(name)}/lease`, token, lane: 'renew', timeout }
      return termIn(
        await (repeats ? this.#gateways.repeat(() => request, timeout) : this.#gateways.send(request)),
      )
    }
    try {
      return shortest(await Promise.all(fences.map(renew)))
    } catch (error) {
      if (isProblem(error, LEASE_IS_OVER)) return undefined
      throw error
    }
  }

  #releaseAll(fences: readonly Fence[], ending: Release): Promise<(Response | undefined)[]> {
    return Promise.all(fences.map((fence) => this.#release(fence, ending)))
  }

  async #release(fence: Fence, { failed, unused, endsRun }: Release): Promise<Response | undefined> {
    const query = unused ? 'unused=true' : failed ? 'failed=true' : endsRun ? 'exit_code=0' : ''
    const request = { method: 'DELETE', path: `${pathOf(fence.name)}/lease`, query, token: fence.token }
    try {
      return await this.#gateways.repeat(() => ({
        ...request,
        lane: 'release',
        timeout: REQUEST_TIMEOUT,
      }))
    } catch (error) {
      if (!isProblem(error, LEASE_IS_OVER)) throw error
      return undefined
    }
  }
}

function acquisition(
  name: string,
  { ttl, label, once, limit, job }: LeaseRequest,
  nonce: string,
  wait: number,
): Request {
  return {
    method: 'POST',
    path: `${pathOf(name)}/lease`,
    body: {
      ttl: ttl / 1000,
      wait: Math.ceil(wait) / 1000,
      label,
      nonce,
      once: once && once / 1000,
      once_for: job?.scheduledTime,
      backfill: job?.backfill,
      exactly_once: job?.exactlyOnce,
      limit,
    },
    lane: wait > 0 ? 'wait' : 'acquire',
    timeout: wait + ACQUIRE_TIMEOUT,
  }
}

function fenceIn({ body }: Response): Fence {
  return { name: String(body['fence']), token: String(body['token']) }
}

/** The ttl of a lease is a text such as `1m 30s`. */
function termIn({ body, sentAt }: Response): Term {
  const parts = [...String(body['ttl']).matchAll(/(\d+)([a-z]+)/g)]
  const ttl = parts.reduce((sum, [, count, unit = '']) => sum + Number(count) * (MILLISECONDS[unit] ?? 0), 0)
  if (ttl === 0) throw new GatewayError('the answer has no ttl: check the URL of the gateway', false)
  return { ttl, deadline: sentAt + Number(body['expires_in_ms']) }
}

function shortest(terms: readonly Term[]): Term {
  return {
    ttl: Math.min(...terms.map(({ ttl }) => ttl)),
    deadline: Math.min(...terms.map(({ deadline }) => deadline)),
  }
}

function mayBeProxyTimeout(error: unknown, took: number, wait: number): boolean {
  const isUnanswered = error instanceof GatewayError && error.retryable && error.mayHaveRun && !error.problem
  return isUnanswered && took >= MIN_PROXY_TIMEOUT && took < wait
}

/** A nonce becomes the secret of a token, so each fence of a job needs its own. */
function nonceFor(name: string, nonce: string): string {
  return createHash('sha256').update(nonce).update(name).digest('hex').slice(0, 32)
}

function pathOf(name: string): string {
  return `/v1/fences/${encodeURIComponent(name)}`
}

function refusalProblems({ isFinal }: { isFinal: boolean }): string[] {
  return REFUSAL_REASONS.filter((reason) => reason.isFinal === isFinal).map(({ problem }) => problem.name)
}

function isProblem(error: unknown, problems: readonly string[]): error is GatewayError {
  return error instanceof GatewayError && problems.includes(error.problem ?? '')
}
