/** What tables and transactions need of the service that talks to the gateways. */
import type { IncomingHttpHeaders } from 'node:http'
import type { Lease } from './lease.ts'
import { toText, type KeyValue } from './values.ts'

export interface RowRequest {
  method: string
  path: string
  query?: string
  /** A transaction has its tokens in the body. */
  token?: string
  body?: string
  headers?: Record<string, string>
  /** For a transaction: the lease of each fence whose token is in the body. */
  leases?: ReadonlyMap<string, Lease>
  /** How many objects and arrays of the response surround a function's result. */
  envelopeDepth?: number
}

export interface RowResponse {
  value: unknown
  headers: IncomingHttpHeaders
}

export type Send = (request: RowRequest) => Promise<RowResponse>

export function fencePath(fence: string, ...segments: readonly KeyValue[]): string {
  const texts = [fence, ...segments].map(toText)
  // Proxies resolve these segments, and merge slashes: the request would reach another path.
  if (texts.some((text) => ['', '.', '..'].includes(text))) {
    throw new RangeError('a path cannot have the key or name "", "." or "..": use a transaction')
  }
  return `/v1/fences/${texts.map(encodeURIComponent).join('/')}`
}
