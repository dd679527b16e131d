/**
 * Finds the connections of Sequelize, which has a pool of its own, and guards each.
 *
 * If `replication` reads from a logical replica or another database, those connections are read-only under a
 * lock. All other read connections are guarded.
 */
import type { Sequelize } from '../drivers.ts'
import { noteLogin } from '../lease/logins.ts'
import { guardConnection, markGuarded, noteFailedConnect, refuseNative, type PgClient } from './pg-client.ts'

export function guardSequelize(sequelize: Sequelize): void {
  const manager = sequelize.connectionManager as ConnectionManager
  refuseNative(manager.lib.Client)
  if (!markGuarded(sequelize)) return
  const guard = (client: PgClient) => guardConnection(client, sequelize)
  const getConnection = manager.getConnection.bind(manager)
  manager.getConnection = async (options) => {
    // The connections for reads may have a login of their own.
    const readPool = options?.type === 'SELECT' && !options.useMaster ? manager.pool.read : undefined
    const client = await getConnection(options).catch((error: Error) => {
      // Not the error of a hook, or of an exhausted pool.
      const isOfDriver = 'original' in error && error.name !== 'SequelizeConnectionAcquireTimeoutError'
      if (isOfDriver) noteFailedConnect(sequelize, error, readPool)
      throw error
    })
    noteLogin(readPool ?? sequelize)
    guard(client)
    return client
  }
  // Transactions may be open already.
  for (const pool of [manager.pool, manager.pool.write, manager.pool.read]) {
    for (const { resource } of pool?._inUseObjects ?? []) guard(resource)
  }
}

interface ConnectionManager {
  readonly lib: { Client: unknown }
  readonly pool: SequelizePool & { readonly write?: SequelizePool; readonly read?: SequelizePool }
  getConnection(options?: { type?: string; useMaster?: boolean }): Promise<PgClient>
}

interface SequelizePool {
  readonly _inUseObjects?: { resource: PgClient }[]
}
