/** What tables and transactions need of the service that talks to the gateways. */
import type { IncomingHttpHeaders } from 'node:http'
import { toJson, toText, type KeyValue } from './values.ts'

export interface RowRequest {
  method: string
  path: string
  query?: string
  /** A transaction has its tokens in the body. */
  token?: string
  body?: string
  headers?: Record<string, string>
  /** How many objects and arrays of the response surround a function's result. */
  envelopeDepth?: number
}

export interface RowResponse {
  value: unknown
  headers: IncomingHttpHeaders
}

export type Send = (request: RowRequest) => Promise<RowResponse>

export function functionCall(fence: string, token: string, name: string, values: object): RowRequest {
  return { method: 'POST', path: fencePath(fence, 'functions', name), token, body: toJson(values) }
}

export function fencePath(fence: string, ...segments: readonly KeyValue[]): string {
  const texts = [fence, ...segments].map(toText)
  // Proxies resolve these segments, and merge slashes: the request would reach another path.
  if (texts.some((text) => ['', '.', '..'].includes(text))) {
    throw new RangeError('a path cannot have the key or name "", "." or "..": use a transaction')
  }
  return `/v1/fences/${texts.map(encodeURIComponent).join('/')}`
}
