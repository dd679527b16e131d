/** Requests to the gateways, by the rules in docs/clients/http.md. */
import http from 'node:http'
import https from 'node:https'
import { text as readText } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import { now, within } from '../lease/clock.ts'
import { ignore, surviveErrors } from '../lease/errors.ts'
import { credentialOf, type Credential, type CredentialOptions } from './credential.ts'
import { HandshakeQueue } from './handshake-queue.ts'
import { Semaphore } from './semaphore.ts'

type Lane = 'acquire' | 'renew' | 'release' | 'rows' | 'wait'

/**
 * How many connections each kind of request has to a gateway. Further requests wait their turn. A request
 * that waits for a lock keeps its connection, so these have no limit: a waiter for one fence would delay
 * another. Renewals have a limit of their own.
 */
const LANES: Record<Lane, number> = { acquire: 16, renew: Infinity, release: 16, rows: 16, wait: Infinity }
/** How many renewals run at once. Slow ones do not count, because leases would expire in the queue. */
const MAX_RENEWALS = 16
const SLOW_RENEWAL_TIME = 250
/** Includes the TLS handshake: the kernel still accepts connections for a gateway that hangs. */
const CONNECT_TIMEOUT = 5000
const IDLE_TIMEOUT = 15_000
const FIRST_BACKOFF = 50
const LONGEST_BACKOFF = 1000
/** A longer body waits for `100 Continue`. Otherwise a broken pipe could hide that it is too large. */
const LARGE_BODY = 256 * 1024
/** What a proxy responds if the gateway does not. From 520 on, they are Cloudflare's. */
const PROXY_STATUSES = [502, 503, 504, 520, 521, 522, 523, 524]
/** The header `Link` repeats the filters of a list. By default, Node.js accepts only 16 KiB. */
const MAX_HEADER_SIZE = 128 * 1024
const UNSETTLED_PROBLEMS = ['outcome-unknown', 'idempotency-key-in-flight']

export interface GatewayOptions extends CredentialOptions {
  /**
   * The URL of a gateway, or of several. Leases then come from its lock service, such as etcd or ZooKeeper.
   */
  gateway?: string | URL | readonly (string | URL)[] | undefined
  /** For `https`, as PEM: the CA certificate that verifies the gateway, and a client certificate and key. */
  tls?:
    { ca?: string | Buffer; cert?: string | Buffer; key?: string | Buffer; passphrase?: string } | undefined
}

export interface Request {
  method: string
  path: string
  query?: string
  token?: string
  /** JSON, or its text. */
  body?: object | string
  headers?: Record<string, string>
  /** By default, the current one. */
  credential?: string
  lane: Lane
  timeout: number
  signal?: AbortSignal | undefined
  /** Called when the request has a connection, after any handshake. */
  onConnected?: () => void
}

export interface Response {
  /** The JSON of the answer. */
  body: Record<string, unknown>
  text: string
  /** When the request had its turn. */
  sentAt: number
  headers: http.IncomingHttpHeaders
}

/** A gateway has rejected a request, or did not respond. */
export class GatewayError extends Error {
  override readonly name = 'GatewayError'
  readonly code = 'GATEWAY_ERROR'
  /** The name of the error, such as `unauthenticated`. Undefined if no gateway responded. */
  readonly problem: string | undefined
  /** Whether the same request may succeed later. */
  readonly retryable: boolean
  /** The problem details, with members such as `column`, `constraint` and `sqlstate`. */
  details: Record<string, unknown> = {}
  /** @internal Whether the request may have been executed all the same. */
  mayHaveRun = false
  /** @internal In milliseconds. */
  retryAfter = 0
  /** @internal The label of the holder, after `lock-held`. */
  holder: unknown
  /** @internal Why a job did not get its lock, after `lock-held`. */
  skipReason: unknown
  /** @internal The gateway's own words. */
  detail = ''

  constructor(message: string, retryable: boolean, problem?: string, cause?: unknown) {
    super(message, cause === undefined ? undefined : { cause })
    this.retryable = retryable
    this.problem = problem
  }
}

export class Gateways {
  /** When a request was last sent, and no response told whether it was executed. */
  unansweredAt: number = -Infinity
  readonly #urls: readonly URL[]
  readonly #credential: Credential
  readonly #tls: GatewayOptions['tls']
  readonly #agents = new Map<string, http.Agent>()
  readonly #renewals = new Semaphore(MAX_RENEWALS)
  readonly #handshakes = new HandshakeQueue()
  /** When a renewal last got a response. */
  #renewalAnsweredAt = -Infinity
  /** The gateways whose last handshake took too long. They may only be slow, so the next one may finish. */
  readonly #slowOrigins = new Set<string>()
  /** The requests that are under way, other than renewals, with the origin of their gateway. */
  readonly #pending = new Map<http.ClientRequest, string>()
  /** The gateway that is asked until it fails. */
  #current = 0
  #hasAnswered = false

  constructor({ gateway = [], tls, ...credential }: GatewayOptions) {
    // An environment variable may list several.
    const texts = [gateway].flat().flatMap((url) => String(url).split(','))
    this.#urls = (texts.length > 0 ? texts : ['']).map(parseUrl)
    this.#tls = tls
    this.#credential = credentialOf(credential)
  }

  get count(): number {
    return this.#urls.length
  }

  /** A failure counts as an outage: the file may be half written, or the identity provider down. */
  async credential(timeout: number): Promise<string> {
    try {
      const key = this.#credential.read()
      if (typeof key === 'string') return key
      return await within(timeout, key, () => {
        throw new Error('timeout')
      })
    } catch (error) {
      throw new GatewayError(
        `could not get a credential from ${this.#credential.source}`,
        true,
        undefined,
        error,
      )
    }
  }

  /** Sends a request once. After a failure that may pass, the next request goes to the next gateway. */
  async send(request: Request): Promise<Response> {
    if (request.lane !== 'renew') return this.#sendToCurrent(request)
    await this.#renewals.enter()
    const response = this.#sendRenewal(request)
    await within(SLOW_RENEWAL_TIME, response.catch(ignore), ignore)
    this.#renewals.leave()
    return response
  }

  async #sendRenewal(renewal: Request): Promise<Response> {
    // With its credential, a request takes an idle connection at once, before the next request looks for one.
    const request = { ...renewal, credential: await this.credential(renewal.timeout) }
    const queuedAt = now()
    return this.#handshakes.wait(() => {
      const url = this.#urls[this.#current] as URL
      if (hasIdleConnection(this.#agent(url, request.lane))) return this.#sendToCurrent(request)
      // The queue has no deadline while a gateway responds. Otherwise each gateway gets one timeout.
      if (now() - Math.max(queuedAt, this.#renewalAnsweredAt) > this.count * request.timeout) {
        return Promise.reject(new GatewayError(`no answer from ${url.origin}: timeout`, true))
      }
      return this.#handshakes.connect(url, (onConnected) => this.#sendToCurrent({ ...request, onConnected }))
    })
  }

  async #sendToCurrent(request: Request): Promise<Response> {
    const index = this.#current
    const base = this.#urls[index] as URL
    try {
      return await this.#sendTo(base, base.pathname.replace(/\/+$/, '') + request.path, request)
    } catch (error) {
      const hasFailed = (error instanceof GatewayError && error.mayHaveRun) || mayPass(error)
      if (hasFailed && this.#current === index) this.#current = (index + 1) % this.#urls.length
      throw error
    }
  }

  /**
   * Repeats a request until each gateway has had two tries. If one has ever answered, it goes on for
   * `patience` after the first failure. It passes on the errors that `isFinal` picks.
   */
  async repeat(
    request: () => Request,
    patience = 0,
    isFinal: (error: GatewayError) => boolean = () => false,
  ): Promise<Response> {
    let end: number | undefined
    for (
      let tries = 1, backoff = FIRST_BACKOFF;
      ;
      tries++, backoff = Math.min(2 * backoff, LONGEST_BACKOFF)
    ) {
      const next = request()
      try {
        return await this.send(next)
      } catch (error) {
        end ??= now() + (this.#hasAnswered ? patience : 0)
        if (!mayPass(error) || isFinal(error)) throw error
        if (tries >= 2 * this.#urls.length && now() >= end) throw error
        await sleep(error.retryAfter || backoff, undefined, { signal: next.signal })
      }
    }
  }

  close(): void {
    for (const agent of this.#agents.values()) agent.destroy()
    this.#agents.clear()
  }

  /** A redirect is an error, because the token and the key must go nowhere else. */
  async #sendTo(url: URL, path: string, request: Request): Promise<Response> {
    const { response, text, sentAt } = await this.#exchange(url, path, request)
    const status = response.statusCode ?? 0
    if (status >= 500) this.unansweredAt = now()
    if (request.lane === 'renew') this.#renewalAnsweredAt = now()
    const body = parseJson(text)
    this.#hasAnswered ||= body !== undefined
    if (status === 204 || (status < 300 && body))
      return { body: body ?? {}, text, sentAt, headers: response.headers }
    const problem = /^urn:fencegate:problem:(.+)/.exec(String(body?.['type']))?.[1]
    // Without a problem type, the answer is that of a proxy.
    const retryable = problem ? body?.['retryable'] === true : PROXY_STATUSES.includes(status)
    const otherAdvice = status >= 500 ? 'see the log of the proxy in between' : 'check the URL'
    const advice = retryable ? 'the one behind this proxy may be down or too slow' : otherAdvice
    const detail = problem ? String(body?.['detail']) : `this response is not from a gateway: ${advice}`
    const error = new GatewayError(`${url.origin} answered ${status}: ${detail}`, retryable, problem)
    error.retryAfter = 1000 * Math.min(Number(response.headers['retry-after']) || 0, 60)
    error.holder = (body?.['holder'] as { label?: unknown } | null | undefined)?.label
    error.skipReason = body?.['skip_reason']
    error.detail = detail
    error.details = body ?? {}
    error.mayHaveRun = problem ? UNSETTLED_PROBLEMS.includes(problem) : status < 300 || status >= 500
    throw error
  }

  async #exchange(url: URL, path: string, request: Request) {
    const { method, query, token, body, lane, timeout, signal, onConnected } = request
    const credential = request.credential ?? (await this.credential(timeout))
    const headers = {
      ...request.headers,
      'Content-Type': 'application/json',
      ...(credential && { Authorization: `Bearer ${credential}` }),
      ...(token && { 'Fencing-Token': token }),
      // If a proxy changes this path, the gateway rejects the request instead of using another key.
      ...(/\/\/|%2F/.test(request.path) && { 'Fencegate-Path': request.path }),
    }
    const options = {
      method,
      path: query ? `${path}?${query}` : path,
      headers,
      agent: this.#agent(url, lane),
      maxHeaderSize: MAX_HEADER_SIZE,
      signal,
    }
    const timers: NodeJS.Timeout[] = []
    let sentAt = now()
    let hasConnected = false
    try {
      const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
        const outgoing = (url.protocol === 'https:' ? https : http).request(url.origin, options, resolve)
        const giveUp = () => {
          outgoing.destroy(new Error('timeout'))
          if (lane === 'renew') this.#leave(url)
        }
        if (lane !== 'renew') {
          this.#pending.set(outgoing, url.origin)
          outgoing.once('close', () => this.#pending.delete(outgoing))
        }
        outgoing.on('error', reject).once('socket', (socket) => {
          // After an early response, the request no longer listens for the errors of its socket.
          surviveErrors(socket)
          sentAt = now()
          hasConnected = !socket.connecting
          const connected = url.protocol === 'https:' ? 'secureConnect' : 'connect'
          timers.push(setTimeout(giveUp, timeout))
          if (hasConnected) return onConnected?.()
          const wasSlow = this.#slowOrigins.has(url.origin)
          const connectTimer = setTimeout(() => {
            this.#slowOrigins.add(url.origin)
            if (socket.connecting || !wasSlow) giveUp()
          }, CONNECT_TIMEOUT)
          timers.push(connectTimer)
          socket.prependOnceListener(connected, () => {
            hasConnected = true
            onConnected?.()
            clearTimeout(connectTimer)
            if (now() - sentAt < CONNECT_TIMEOUT) this.#slowOrigins.delete(url.origin)
          })
        })
        sendBody(outgoing, typeof body === 'object' ? JSON.stringify(body) : body)
      })
      return { response, text: await readText(response), sentAt }
    } catch (error) {
      signal?.throwIfAborted()
      const { message, code = '' } = error as NodeJS.ErrnoException
      const remedy = /CERT|SIGNATURE/.test(code) ? ': pass the authority of its certificate as tls.ca' : ''
      const failure = new GatewayError(
        `no answer from ${url.origin}: ${message || code}${remedy}`,
        true,
        undefined,
        error,
      )
      failure.mayHaveRun = hasConnected
      if (hasConnected) this.unansweredAt = now()
      throw failure
    } finally {
      timers.forEach(clearTimeout)
    }
  }

  /**
   * Only a renewal can tell a frozen gateway from a slow request, so the other requests follow it. If there
   * is another gateway, they fail now, and their retries go there.
   */
  #leave({ origin }: URL): void {
    if (this.#urls.every((url) => url.origin === origin)) return
    for (const [request, target] of this.#pending) {
      if (target === origin) request.destroy(new Error('a renewal has timed out'))
    }
  }

  #agent({ origin, protocol }: URL, lane: Lane): http.Agent {
    const options = { ...this.#tls, keepAlive: true, maxSockets: LANES[lane], timeout: IDLE_TIMEOUT }
    const agent = this.#agents.get(origin + lane) ?? new (protocol === 'https:' ? https : http).Agent(options)
    this.#agents.set(origin + lane, agent)
    return agent
  }
}

/** Whether another try may help. Another gateway would find the lock held, too. */
export function mayPass(error: unknown): error is GatewayError {
  return error instanceof GatewayError && error.retryable && error.problem !== 'lock-held'
}

function hasIdleConnection({ freeSockets }: http.Agent): boolean {
  return Object.values(freeSockets).some((sockets) => sockets?.some(({ destroyed }) => !destroyed))
}

function sendBody(outgoing: http.ClientRequest, body: string | undefined): void {
  if (body === undefined || body.length < LARGE_BODY) return void outgoing.end(body)
  const send = () => outgoing.writableEnded || outgoing.end(body)
  // A proxy may ignore the header.
  const timer = setTimeout(send, CONNECT_TIMEOUT)
  outgoing.once('continue', send).once('close', () => clearTimeout(timer))
  outgoing.once('response', (response) =>
    response.once('end', () => outgoing.writableEnded || outgoing.destroy()),
  )
  outgoing
    .setHeader('Content-Length', Buffer.byteLength(body))
    .setHeader('Expect', '100-continue')
    .flushHeaders()
}

function parseUrl(text: string): URL {
  const url = URL.canParse(text) ? new URL(text) : undefined
  // Does not show the text, which may contain a password.
  if (!url || !['http:', 'https:'].includes(url.protocol) || url.username || url.password) {
    throw new TypeError(
      'gateway must be a URL such as http://127.0.0.1:7411, without a password: pass a key as apiKey',
    )
  }
  return url
}

function parseJson(text: string): Record<string, unknown> | undefined {
  try {
    return Object(JSON.parse(text)) as Record<string, unknown>
  } catch {
    return undefined
  }
}
