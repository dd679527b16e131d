/** What fencegate uses of the libraries that a program passes to it. It imports none of them. */

/** A `Pool` of node-postgres. */
export interface PgPool {
  readonly options: { readonly max: number; readonly password?: unknown }
  connect(...callback: never[]): unknown
  on(event: 'acquire', listener: (client: never) => void): unknown
}

/** `sql` of postgres.js, outside or inside a transaction. */
export interface PostgresJs {
  unsafe(query: string, parameters: never[]): PromiseLike<readonly unknown[]>
}

/** An instance of Sequelize 6. */
export interface Sequelize {
  readonly connectionManager: object
  getDialect(): string
}

/** An open transaction of node-postgres, TypeORM, postgres.js, Knex, Drizzle, Prisma or Kysely. */
export type Transaction =
  | { query(text: string, values: unknown[]): Promise<unknown> }
  | PostgresJs
  | { raw(sql: string, bindings: string[]): PromiseLike<unknown> }
  | { execute(query: never): PromiseLike<unknown> }
  | { $queryRawUnsafe(query: string, ...values: unknown[]): PromiseLike<unknown> }
  | { executeQuery(query: never): Promise<unknown> }

/** Creates a pool of node-postgres with the settings of the program's, and with `changes`. */
export type CreatePool = (changes: object) => Promise<unknown>

export function copyOfPool(pool: PgPool): CreatePool {
  const Pool = pool.constructor as new (options: object) => unknown
  // The password is not enumerable.
  return (changes) =>
    Promise.resolve(new Pool({ ...pool.options, password: pool.options.password, ...changes }))
}

interface SequelizeSettings {
  host?: string
  port?: number
  database?: string
  username?: string
  password?: string
  dialectOptions?: object
  replication?: { write?: SequelizeSettings }
}

interface SequelizeInternals {
  connectionManager: { lib: { Pool: new (options: object) => unknown }; config: SequelizeSettings }
  runHooks(name: 'beforeConnect', settings: SequelizeSettings): Promise<void>
}

export function poolOfSequelize(sequelize: Sequelize): CreatePool {
  const internals = sequelize as unknown as SequelizeInternals
  const { lib, config } = internals.connectionManager
  // Programs set rotating passwords in this hook.
  const settings = async () => {
    const primary = { ...(config.replication?.write ?? config) }
    await internals.runHooks('beforeConnect', primary)
    return primary
  }
  return async (changes) => {
    const { host, port, database, username, dialectOptions } = await settings()
    const password = async () => (await settings()).password ?? undefined
    return new lib.Pool({
      ...dialectOptions,
      host,
      port,
      database,
      user: username,
      password,
      binary: false,
      ...changes,
    })
  }
}
