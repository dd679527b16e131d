/** The answers of a route that needs a fencing token. They are those of the gateway. */
import type { IncomingMessage, ServerResponse } from 'node:http'
import { LeaseLost, OutcomeUnknown, sqlstate } from '../lease/errors.ts'
import { refusalReason, STALE, type RefusalReason } from '../lease/refusal-reasons.ts'
import { isTokenList } from '../lease/token.ts'

type Problem = RefusalReason['problem']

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

/** Runs `handle` with the request's token. Answers by itself if the token is missing or was refused. */
export async function withToken(
  fence: string,
  request: IncomingMessage,
  response: ServerResponse,
  handle: (token: string) => Promise<unknown>,
): Promise<void> {
  // Node.js joins repeated headers with commas.
  const headers = [request.headers['fencing-token'] ?? [], request.headers['x-fencing-token'] ?? []].flat()
  const [token, different] = new Set(
    headers.flatMap((header) => header.split(',').map((text) => text.trim())),
  )
  if (token === undefined) return answer(response, TOKEN_REQUIRED, fence)
  if (different !== undefined || !isTokenList(token)) return answer(response, TOKEN_MALFORMED, fence)
  if (fence.includes('\0')) return answer(response, NAME_MALFORMED, fence)
  try {
    await handle(token)
  } catch (error) {
    const problem = problemOf(error)
    // The handler may have answered a refusal by itself.
    if (problem && response.writableEnded) return
    if (!problem || response.headersSent) throw error
    answer(response, problem, fence)
  }
}

function problemOf(error: unknown): Problem | undefined {
  // A refusal would tell the caller that nothing was written.
  if (error instanceof OutcomeUnknown) return undefined
  if (error instanceof LeaseLost) return STALE.problem
  return sqlstate(error) === 'ZF004' ? NAME_MALFORMED : refusalReason(error)?.problem
}

function answer(response: ServerResponse, { name, ...problem }: Problem, fence: string): void {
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
