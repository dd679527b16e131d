/** The answers of a route that needs a fencing token. They are those of the gateway. */
import { EventEmitter } from 'node:events'
import type { IncomingMessage, ServerResponse } from 'node:http'
import { bindLeases } from '../lease/context.ts'
import { LeaseLost, OutcomeUnknown, sqlstate, warn } from '../lease/errors.ts'
import type { Lease } from '../lease/lease.ts'
import { refusalReason, STALE, type RefusalReason } from '../lease/refusal-reasons.ts'
import { isTokenList } from '../lease/token.ts'

type Problem = RefusalReason['problem']
/** `off` also finds a listener by its property `listener`, as it does those of `once`. */
type Listener = ((...values: unknown[]) => void) & { listener?: unknown }

const END_EVENTS = ['prefinish', 'finish', 'close']

const TOKEN_REQUIRED: Problem = {
  name: 'token-required',
  status: 428,
  title: 'A fencing token is required',
  detail: 'send the token of the lease in the header Fencing-Token',
}
const TOKEN_MALFORMED: Problem = {
  name: 'token-malformed',
  status: 400,
  title: 'The fencing token is malformed',
  detail: 'send the token exactly as it was granted, and several tokens with spaces between them',
}
const NAME_MALFORMED: Problem = {
  name: 'name-malformed',
  status: 400,
  title: 'The name is malformed',
  detail: 'the name of a fence must have 1 to 200 bytes, without slashes and control characters',
}

/** Returns the request's token. If that is missing or malformed, it answers and returns undefined. */
export function tokenOf(
  fence: string,
  request: IncomingMessage,
  response: ServerResponse,
): string | undefined {
  // Node.js joins repeated headers with commas.
  const headers = [request.headers['fencing-token'] ?? [], request.headers['x-fencing-token'] ?? []].flat()
  const [token, different] = new Set(
    headers.flatMap((header) => header.split(',').map((text) => text.trim())),
  )
  if (token === undefined) return answer(response, TOKEN_REQUIRED, fence)
  if (different !== undefined || !isTokenList(token)) return answer(response, TOKEN_MALFORMED, fence)
  if (fence.includes('\0')) return answer(response, NAME_MALFORMED, fence)
  return token
}

/**
 * Keeps the response's present listeners in the present context. A middleware, such as an audit log, would
 * otherwise inherit the token from the handler that ends the response, and be refused after the release.
 */
export function bindEarlierListeners(response: ServerResponse): void {
  // An application's tests may pass a response that is no event emitter.
  if (!response.rawListeners) return
  for (const event of END_EVENTS) {
    const listeners = response.rawListeners(event) as Listener[]
    // A tracer replaces the response's own methods. They would wrap each listener again, so `off` would
    // miss it.
    EventEmitter.prototype.removeAllListeners.call(response, event)
    for (const raw of listeners) {
      const bound = Object.assign(bindLeases(raw), { listener: raw.listener ?? raw })
      EventEmitter.prototype.on.call(response, event, bound)
    }
  }
}

/** Answers if the error is a refusal of the request's lease. Throws it if it is no refusal. */
export async function answerRefusal(
  error: unknown,
  lease: Lease,
  response: ServerResponse,
  next: ((error: unknown) => void) | undefined,
): Promise<void> {
  const problem = problemOf(error)
  if (!problem) throw error
  // The handler may have lost a lock of its own. This finds out whether the request's token is stale, too.
  if (problem === STALE.problem) await lease.renew()
  // The handler may have answered a refusal by itself.
  if (response.writableEnded) return
  if (response.headersSent) throw error
  if (problem !== STALE.problem || lease.state === 'lost') return answer(response, problem, lease.name)
  if (next) return next(error)
  // `node:http` has no error handler, and a lost lock must not end the process.
  warn(`a route has responded with 500, because its handler has failed: ${String(error)}`)
  response.writeHead(500).end()
}

function problemOf(error: unknown): Problem | undefined {
  // A refusal would tell the caller that nothing was written.
  if (error instanceof OutcomeUnknown) return undefined
  if (error instanceof LeaseLost) return STALE.problem
  return sqlstate(error) === 'ZF004' ? NAME_MALFORMED : refusalReason(error)?.problem
}

function answer(response: ServerResponse, { name, ...problem }: Problem, fence: string): undefined {
  const retryable = problem.status === 409
  const body = JSON.stringify({
    type: `urn:fencegate:problem:${name}`,
    ...problem,
    fence,
    retryable,
  })
  response.writeHead(problem.status, {
    'Content-Type': 'application/problem+json',
    'Content-Length': Buffer.byteLength(body),
    'Cache-Control': 'no-store',
    ...(retryable && { 'Retry-After': '1' }),
  })
  response.end(body)
}
