/** Finds the connections of a pool, and guards each. */
import type { EventEmitter } from 'node:events'
import type { PgPool } from '../drivers.ts'
import { bindLeases } from '../lease/context.ts'
import { surviveErrors } from '../lease/errors.ts'
import { currentLeases } from '../lease/lease.ts'
import { noteLogin } from '../lease/logins.ts'
import { captureCallSite, withCallSite } from './call-site.ts'
import {
  guardConnection,
  markGuarded,
  noteDiscarded,
  noteFailedConnect,
  refuseNative,
  type PgClient,
} from './pg-client.ts'
import { requiresLease } from './require-lease.ts'

type Callback = (error: unknown, ...results: unknown[]) => void

export function guardPool(pool: PgPool): void {
  refuseNative((pool as { Client?: unknown }).Client)
  if (!markGuarded(pool)) return
  surviveErrors(pool)
  watchConnects(pool)
  pool.on('acquire', (client: PgClient) => {
    noteLogin(pool)
    guardConnection(client, pool)
  })
  const events = pool as unknown as EventEmitter
  events.on('release', (isDiscarded: unknown, client: PgClient) => {
    if (isDiscarded) noteDiscarded(client)
  })
  // The program may have taken connections already.
  for (const client of (pool as { _clients?: PgClient[] })._clients ?? []) {
    // One that still connects gets another socket for TLS, and is guarded when it is acquired.
    if (typeof client.processID === 'number') guardConnection(client, pool)
  }
}

function watchConnects(pool: PgPool & { ending?: boolean; totalCount?: number }): void {
  const connect = pool.connect.bind(pool) as (callback?: Callback) => Promise<unknown>
  const note = (error: unknown) => {
    // A pool that has ended or is exhausted fails without a request to the server.
    if (!pool.ending && (pool.totalCount ?? 0) < pool.options.max) noteFailedConnect(pool, error)
  }
  pool.connect = (callback?: Callback) => {
    if (!callback) {
      return connect().catch((error: unknown) => {
        note(error)
        throw error
      })
    }
    // `pool.query` sends its statement in the callback, whose stack lacks the caller.
    const lacksLease = requiresLease(pool) && !currentLeases().some((lease) => lease.database === pool)
    const callSite = lacksLease ? captureCallSite() : undefined
    // A busy pool calls back from the code that returned a connection, which may hold other leases.
    return connect(
      bindLeases((error, ...results) => {
        if (error) note(error)
        withCallSite(callSite, () => callback(error, ...results))
      }),
    )
  }
}
