/** What fencegate uses of the libraries that a program passes to it. It imports none of them. */

/** A `Pool` of node-postgres. */
export interface PgPool {
  readonly options: { readonly max: number; readonly password?: unknown }
  connect(...callback: never[]): unknown
  on(event: 'acquire', listener: (client: never) => void): unknown
}

/** A `Connection` of node-postgres: the socket of one of its clients. */
export interface Connection {
  readonly stream: {
    emit(...event: unknown[]): boolean
    once(event: 'close', listener: () => void): unknown
    destroy(): void
    cork?(): void
    uncork?(): void
  }
  readonly parsedStatements: Record<string, string | undefined>
  readonly submittedNamedStatements?: Record<string, string | undefined>
  emit(event: string, ...values: unknown[]): boolean
  parse(statement: { text: string }): void
  bind(portal: { values: readonly (string | null)[] }): void
  execute(portal: object): void
  sync(): void
}

/** A notice or a warning of the server, in node-postgres. */
export interface Notice {
  code: string
  message: string
  hint?: string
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

/** The `types` of fencegate's own queries in node-postgres, in place of the application's type parsers. */
export const AS_TEXT = { getTypeParser: (): ((text: string) => string) => String }

/** An array of Postgres, as text: drivers differ in how they pass arrays. */
export function arrayOf(texts: readonly string[]): string {
  return `{${texts.map((text) => `"${text.replace(/["\\]/g, '\\$&')}"`).join(',')}}`
}
