/** The libraries that fencegate guards, on one pool. */
import { PrismaPg } from '@prisma/adapter-pg'
import { drizzle } from 'drizzle-orm/node-postgres'
import { Client, type ClientOptions } from 'fencegate'
import createKnex from 'knex'
import { Kysely, PostgresDialect } from 'kysely'
import pg from 'pg'
import { Sequelize } from 'sequelize'
import { DataSource } from 'typeorm'
import { PrismaClient } from './prisma/client.js'

export type Table = 'invoice' | 'billed'
export type Libraries = Awaited<ReturnType<typeof connect>>

export async function connect(
  url: string,
  settings: pg.PoolConfig & { max: number },
  options?: ClientOptions,
) {
  const pool = new pg.Pool({ connectionString: url, ...settings })
  const typeorm = await new DataSource({ type: 'postgres', url, poolSize: settings.max }).initialize()
  const sequelize = new Sequelize(url, { logging: false, pool: { max: settings.max } })
  const knex = createKnex({ client: 'pg', connectionPool: pool, log: { warn: () => undefined } } as never)
  const prisma = new PrismaClient({ adapter: new PrismaPg(pool) })
  const clients = {
    pool: new Client(pool, options),
    TypeORM: new Client((typeorm.driver as unknown as { master: pg.Pool }).master, options),
    Sequelize: new Client(sequelize, options),
  }
  return {
    pool,
    clients,
    typeorm,
    sequelize,
    knex,
    prisma,
    drizzle: drizzle(pool),
    kysely: new Kysely<Record<Table, { id: number; paid: boolean }>>({
      dialect: new PostgresDialect({ pool }),
    }),
    async end() {
      await Promise.all([knex.destroy(), prisma.$disconnect(), typeorm.destroy(), sequelize.close()])
      await Promise.all([pool.end(), ...Object.values(clients).map((client) => client.close())])
    },
  }
}
