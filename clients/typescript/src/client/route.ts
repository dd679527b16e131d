/** The answers of a route that needs a fencing token. They are those of the gateway. */
import type { IncomingMessage, ServerResponse } from 'node:http'
import { LeaseLost, sqlstate } from '../lease/errors.ts'
import { isTokenList } from '../lease/token.ts'

const PROBLEMS = {
  'token-required': {
    status: 428,
    title: 'A fencing token is required',
    detail: 'send the token of the lease in the header Fencing-Token',
  },
  'token-malformed': {
    status: 400,
    title: 'The fencing token is malformed',
    detail: 'send the token exactly as it was granted, and several tokens with spaces between them',
  },
  'name-malformed': {
    status: 400,
    title: 'The name is malformed',
    detail: 'the name of a fence has 1 to 200 bytes, without slashes and control characters',
  },
  'token-not-renewed': {
    status: 409,
    title: 'The lease was not renewed since the database restarted',
    detail: 'renew the lease, then try again',
  },
  'token-stale': { status: 412, title: 'The fencing token is stale', detail: 'acquire the fence again' },
}

type Problem = keyof typeof PROBLEMS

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
  if (token === undefined) return answer(response, 'token-required', fence)
  if (different !== undefined || !isTokenList(token)) return answer(response, 'token-malformed', fence)
  if (fence.includes('\0')) return answer(response, 'name-malformed', fence)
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
  const state = sqlstate(error)
  if (error instanceof LeaseLost || state === 'ZF001') return 'token-stale'
  if (state === 'ZF002') return 'token-not-renewed'
  return state === 'ZF004' ? 'name-malformed' : undefined
}

function answer(response: ServerResponse, problem: Problem, fence: string): void {
  const retryable = problem === 'token-not-renewed'
  const body = JSON.stringify({
    type: `urn:fencegate:problem:${problem}`,
    ...PROBLEMS[problem],
    fence,
    retryable,
  })
  response.writeHead(PROBLEMS[problem].status, {
    'Content-Type': 'application/problem+json',
    'Content-Length': Buffer.byteLength(body),
    'Cache-Control': 'no-store',
    ...(retryable && { 'Retry-After': '1' }),
  })
  response.end(body)
}
