/** The rows of a table that a gateway serves. */
import { fencePath, type RowRequest, type RowResponse, type Send } from './request.ts'
import { toJson, toText, type Decimal, type KeyValue } from './values.ts'

/** The primary key of a row. A composite key is an array. */
export type Key = KeyValue | readonly KeyValue[]

/**
 * The values to write, by column. Any value can also be a string, in the form that you would type in psql.
 */
export type Columns<Row> = {
  [Name in keyof Row]?: Row[Name] | string | (Decimal extends Row[Name] ? number : never)
}

/** For each column a condition such as `eq.false`, or several. */
export type Filters<Row> = { [Name in keyof Row]?: string | readonly string[] }

export interface ListOptions {
  /** The columns to return, such as `id,amount`. */
  select?: string
  /** The sort order, such as `amount.desc,due`. By default, rows are sorted by their key. */
  order?: string
  pageSize?: number
}

export interface WriteOptions {
  /** Writes only if the row has this version. */
  ifMatch?: string
  /** Writes only if there is no such row. */
  ifAbsent?: boolean
  /** Also returns the stored rows. That needs the `read` right. */
  returning?: boolean
}

export interface UpsertOptions extends Pick<WriteOptions, 'returning'> {
  /** The columns of a unique constraint, such as `customer,month`. By default, the key. */
  onConflict?: string
  /** Leaves the rows that exist as they are. */
  ignoreDuplicates?: boolean
}

export interface Written<Row = never> {
  /** The row's key, as text. A composite key is an array. */
  key: string | string[]
  /** The row's new version, which you can pass as `ifMatch`. Empty after a delete. */
  version: string
  /** The stored row, if you passed `returning`. */
  row?: Row
}

/** The result of a bulk write: `inserted` and `updated`, or with `returning`, only `rows`. */
export interface WrittenRows<Row> {
  inserted?: number
  updated?: number
  rows?: Row[]
}

/**
 * A table that the gateway serves. Made by `lease.table`, or for reading by `client.table`.
 *
 * Each call throws LeaseLost if the token is stale. A write happens at most once, however often the client
 * retries it. If the client cannot find out whether it has happened, the call throws OutcomeUnknown.
 */
export class Table<Row extends object = Record<string, unknown>> {
  readonly name: string
  readonly #send: Send
  readonly #fence: string

  /** @internal */
  constructor(send: Send, fence: string, name: string) {
    this.#send = send
    this.#fence = fence
    this.name = name
  }

  /** Returns the row, or undefined if there is none. */
  async get(key: Key): Promise<Row | undefined> {
    return (await this.getVersioned(key))?.row
  }

  /** Returns the row, and its version for `ifMatch`. */
  async getVersioned(key: Key): Promise<{ row: Row; version: string } | undefined> {
    try {
      const response = await this.#send({ method: 'GET', path: this.#path(keyValues(key)) })
      return { row: response.value as Row, version: versionOf(response) }
    } catch (error) {
      if ((error as { problem?: string }).problem === 'row-not-found') return undefined
      throw error
    }
  }

  /** Yields the rows that match all filters, such as `{ paid: 'eq.false' }`, and requests pages as needed. */
  async *list(filters: Filters<Row> = {}, options: ListOptions = {}): AsyncGenerator<Row, void> {
    let query: string | undefined = listQuery(filters, options)
    while (query !== undefined) {
      const { value, headers } = await this.#send({ method: 'GET', path: this.#path(), query })
      yield* value as Row[]
      // Only the query of the link, because a proxy may serve the gateway under another path.
      query = /\?([^>]*)>; rel="next"/.exec(String(headers['link']))?.[1]
    }
  }

  async insert(columns: Columns<Row>, options: Pick<WriteOptions, 'returning'> = {}): Promise<Written<Row>> {
    if (Array.isArray(columns)) throw new TypeError('insert takes one row: call insertMany for an array')
    return this.#write('POST', [], columns, options)
  }

  /** Inserts or replaces the row. The columns that are omitted get their defaults. */
  async put(key: Key, columns: Columns<Row>, options: WriteOptions = {}): Promise<Written<Row>> {
    return this.#write('PUT', keyValues(key), columns, options)
  }

  /** Updates these columns of the row. */
  async patch(
    key: Key,
    columns: Columns<Row>,
    options: Omit<WriteOptions, 'ifAbsent'> = {},
  ): Promise<Written<Row>> {
    return this.#write('PATCH', keyValues(key), columns, options)
  }

  /** Deletes the row, if it exists. */
  async delete(key: Key, options: Pick<WriteOptions, 'ifMatch'> = {}): Promise<void> {
    await this.#send({ method: 'DELETE', path: this.#path(keyValues(key)), headers: headersFor(options) })
  }

  /** Inserts all rows, or none. */
  async insertMany(
    rows: Iterable<Columns<Row>>,
    options: Pick<WriteOptions, 'returning'> = {},
  ): Promise<WrittenRows<Row>> {
    return this.#writeMany(rows, { headers: headersFor(options) })
  }

  /** Inserts the new rows and updates the others, in one transaction. */
  async upsertMany(rows: Iterable<Columns<Row>>, options: UpsertOptions = {}): Promise<WrittenRows<Row>> {
    const { onConflict, ignoreDuplicates, ...rest } = options
    return this.#writeMany(rows, {
      query: onConflict === undefined ? '' : `on_conflict=${encodeURIComponent(onConflict)}`,
      headers: headersFor(rest, `resolution=${ignoreDuplicates ? 'ignore' : 'merge'}-duplicates`),
    })
  }

  #path(key: readonly string[] = []): string {
    return fencePath(this.#fence, 'tables', this.name, ...key)
  }

  async #write(method: string, key: string[], columns: object, options: WriteOptions): Promise<Written<Row>> {
    const path = this.#path(key)
    const response = await this.#send({ method, path, body: toJson(columns), headers: headersFor(options) })
    if (!hasRows(response)) return parseWritten(response.value)
    const encodedKey = (response.headers.location ?? path).replace(
      /^.*?\/v1\/fences\/[^/]+\/tables\/[^/]+\//,
      '',
    )
    return { ...parseWritten({ key: encodedKey, version: versionOf(response) }), row: response.value as Row }
  }

  async #writeMany(rows: Iterable<object>, request: Partial<RowRequest>): Promise<WrittenRows<Row>> {
    const response = await this.#send({
      ...request,
      method: 'POST',
      path: this.#path(),
      body: toJson([...rows]),
    })
    if (hasRows(response)) return { rows: response.value as Row[] }
    const { inserted, updated } = response.value as { inserted: number; updated: number }
    return { inserted, updated }
  }
}

/** @internal */
export function keyValues(key: Key): string[] {
  const values = [key].flat()
  if (values.length === 0) throw new RangeError('the key is empty: pass a value for each of its columns')
  return values.map(toText)
}

/** @internal */
export function parseWritten(result: unknown): Written {
  const { key, version } = result as { key: string; version: string | null }
  return {
    key: key.includes('/') ? key.split('/').map(decodeURIComponent) : decodeURIComponent(key),
    version: version ?? '',
  }
}

/** @internal A misspelled condition must not turn into a write without one. */
export function rejectOptions(unknown: object): void {
  const [name] = Object.keys(unknown)
  if (name !== undefined) throw new TypeError(`this call has no option "${name}"`)
}

function listQuery(filters: object, { select, order, pageSize, ...unknown }: ListOptions): string {
  rejectOptions(unknown)
  const query = new URLSearchParams()
  for (const [name, value] of Object.entries({ select, order, limit: pageSize })) {
    if (value !== undefined) query.append(name, String(value))
  }
  for (const [column, given] of Object.entries(filters)) {
    const conditions: unknown[] = [given].flat()
    // A filter that was dropped would select all rows.
    if (conditions.length === 0 || !conditions.every((condition) => typeof condition === 'string')) {
      throw new TypeError(`the filter for the column "${column}" must be a string such as "eq.7"`)
    }
    for (const condition of conditions) query.append(`"${column}"`, condition)
  }
  return query.toString()
}

function headersFor(options: WriteOptions, ...preferences: string[]): Record<string, string> {
  const { ifMatch, ifAbsent, returning, ...unknown } = options
  rejectOptions(unknown)
  if (ifMatch !== undefined && !/^(\*|-?\d+)$/.test(ifMatch)) {
    throw new RangeError('ifMatch must be the version of a row, or "*"')
  }
  if (returning) preferences.push('return=representation')
  return {
    ...(ifMatch !== undefined && { 'If-Match': ifMatch === '*' ? ifMatch : `"${ifMatch}"` }),
    ...(ifAbsent && { 'If-None-Match': '*' }),
    ...(preferences.length > 0 && { Prefer: preferences.join(', ') }),
  }
}

function hasRows({ headers }: RowResponse): boolean {
  return String(headers['preference-applied']).includes('return=representation')
}

function versionOf({ headers }: RowResponse): string {
  return /"(.*)"/.exec(headers.etag ?? '')?.[1] ?? ''
}
