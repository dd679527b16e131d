/** Finds the connections of a pool, and guards each. */
import { bindLeases } from '../context.ts'
import type { PgPool, Sequelize } from '../drivers.ts'
import { surviveErrors } from '../errors.ts'
import { guardConnection, markGuarded, type PgClient } from './connection.ts'

export function guardPool(pool: PgPool): void {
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

export function guardSequelize(sequelize: Sequelize): void {
  if (!markGuarded(sequelize)) return
  const manager = sequelize.connectionManager as ConnectionManager
  const guard = (client: SequelizeConnection) => {
    // A replica cannot write, and may not know the token yet.
    if (client.queryType !== 'read') guardConnection(client, sequelize)
    return client
  }
  const getConnection = manager.getConnection.bind(manager)
  manager.getConnection = async (options) => guard(await getConnection(options))
  // Transactions may be open already.
  for (const { resource } of (manager.pool.write ?? manager.pool)._inUseObjects ?? []) guard(resource)
}

type SequelizeConnection = PgClient & { readonly queryType?: string }

interface ConnectionManager {
  readonly pool: SequelizePool & { readonly write?: SequelizePool }
  getConnection(options: unknown): Promise<SequelizeConnection>
}

interface SequelizePool {
  readonly _inUseObjects?: { resource: SequelizeConnection }[]
}
