/** Finds the connections of a pool, and guards each. */
import type { PgPool } from '../drivers.ts'
import { bindLeases } from '../lease/context.ts'
import { surviveErrors } from '../lease/errors.ts'
import { guardConnection, markGuarded, refuseNative, type PgClient } from './pg-client.ts'

export function guardPool(pool: PgPool): void {
  refuseNative((pool as { Client?: unknown }).Client)
  if (!markGuarded(pool)) return
  surviveErrors(pool)
  const connect = pool.connect.bind(pool) as (callback?: () => void) => unknown
  // A busy pool calls back from the code that returned a connection, which may hold other leases.
  pool.connect = (callback?: () => void) => connect(callback && bindLeases(callback))
  pool.on('acquire', (client: PgClient) => guardConnection(client, pool))
  // The program may have taken connections already.
  for (const client of (pool as { _clients?: PgClient[] })._clients ?? []) {
    // One that still connects gets another socket for TLS, and is guarded when it is acquired.
    if (typeof client.processID === 'number') guardConnection(client, pool)
  }
}
