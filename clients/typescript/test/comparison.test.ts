/** Runs each program plain and in a held lock. Results, errors, rows and traces are the same. */
import { traced } from './tracer.js'
import assert from 'node:assert/strict'
import { after, before, describe, test } from 'node:test'
import pg from 'pg'
import Cursor from 'pg-cursor'
import QueryStream from 'pg-query-stream'
import { connect, type Libraries } from './libraries.js'
import { fence, one, other, url, variable } from './setup.js'
import {
  FIXTURES,
  onConnection,
  rowOf,
  texts,
  WAYS,
  WAYS_ACROSS_TRANSACTIONS,
  WAYS_WITH_STREAMS,
  type Way,
} from './ways.js'

const DUPLICATE = 'insert into invoice values (2)'
const MANY_ROWS = 'select n, md5(n::text) from generate_series(1, 20000) n'

/** Each of them fails, or has a statement that does. */
const ERRORS: Record<string, Way> = {
  'a syntax error': ({ pool }) => pool.query('select 1 frm invoice'),
  'a duplicate key': ({ pool }) => pool.query(DUPLICATE),
  'a deferred constraint': ({ pool }) => pool.query('insert into only_once values (1), (1) returning n'),
  'a value of the wrong type': ({ pool }) => pool.query('select $1::int', ['seven']),
  'an error after some rows': ({ pool, pay }) =>
    pool.query(`select ${pay} / n from unnest('{1, 0}'::int[]) n`),
  'an error at the end of a script': ({ pool, update }) => pool.query(`${update}; ${DUPLICATE}`),
  'an error in a transaction': texts(({ update }) => ['begin', update, DUPLICATE]),
  'an error in a cursor': onConnection((client) => client.query(new Cursor('select 1 / 0')).read(1)),
  'a savepoint outside a transaction': texts(() => ['savepoint a']),
  'a prepared transaction that does not exist': texts(() => ["commit prepared 'none'"]),
  'a type parser that throws': ({ pool, update }) =>
    pool.query({
      text: `${update} returning id`,
      types: { getTypeParser: () => () => JSON.parse('{') as unknown },
    }),
  'Drizzle, an error': ({ drizzle }) => drizzle.execute(DUPLICATE),
  'Knex, an error in a transaction': ({ knex, update }) =>
    knex.transaction((tx) => tx.raw(update).then(() => tx.raw(DUPLICATE))),
  'Prisma, no such row': ({ prisma }) => prisma.invoice.update({ where: { id: 0 }, data: { paid: true } }),
  'Prisma, an error in a batch': ({ prisma, update }) =>
    prisma.$transaction([
      prisma.$executeRawUnsafe(update),
      prisma.invoice.create({ data: { id: 2, paid: true } }),
    ]),
  'TypeORM, an error': ({ typeorm }) => typeorm.query(DUPLICATE),
  'Sequelize, an error': ({ sequelize }) => sequelize.query(DUPLICATE),
}

const RESULTS: Record<string, Way> = {
  'no rows': ({ pool }) => pool.query('select * from invoice where false'),
  'no changed rows': ({ pool }) =>
    pool.query('update invoice set paid = true where id = $1 returning *', [0]),
  'no columns': ({ pool }) => pool.query('select from invoice'),
  'no command': ({ pool }) => pool.query('-- nothing'),
  'many rows': ({ pool }) => pool.query(MANY_ROWS),
  'a large value': ({ pool }) => pool.query('select $1::bytea', [Buffer.alloc(3_000_000, 7)]),
  'many rows as a stream': onConnection((client) => client.query(new QueryStream(MANY_ROWS)).toArray()),
  'an empty cursor': onConnection((client) => client.query(new Cursor('select where false')).read(1)),
  'a text with a semicolon and a commit': texts(({ update }) => [`${update} returning 'a; commit'`]),
  'an error that a savepoint undoes': onConnection(async (client, { update }) => {
    await client.query('begin')
    await client.query('savepoint a')
    await client.query(DUPLICATE).catch(() => client.query('rollback to a'))
    return [await client.query(update), await client.query('commit')]
  }),
  'a script that sets its transaction': texts(() => [
    'set transaction isolation level serializable, deferrable; show transaction_deferrable; select 1',
  ]),
  'a script that sets its open transaction': texts(({ update }) => [
    'begin',
    `set transaction isolation level serializable; lock invoice; ${update}`,
    'commit',
  ]),
  'Prisma, requests that it merges': ({ prisma }) =>
    Promise.all([1, 2, 0].map((id) => prisma.invoice.findUnique({ where: { id } }))),
}

/** What a program can see of a result or an error, without the driver's own parts and the stack. */
function visible(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(visible)
  if (value instanceof pg.Result) return { ...value, _types: undefined }
  if (!(value instanceof Error)) return value
  const { name, message, code, detail, position, cause } = value as pg.DatabaseError
  return { type: value.constructor, name, message, code, detail, position, cause: visible(cause) }
}

const programs = { ...WAYS, ...WAYS_WITH_STREAMS, ...WAYS_ACROSS_TRANSACTIONS, ...RESULTS, ...ERRORS }

for (const [route, address] of Object.entries({
  directly: url,
  'through PgBouncer': variable('PGBOUNCER_URL'),
})) {
  describe(route, () => {
    let libraries: Libraries
    before(async () => {
      await other.query(FIXTURES)
      libraries = await connect(address, { max: 1, idleTimeoutMillis: 0 })
    })
    after(() => libraries.end())

    for (const [name, program] of Object.entries(programs)) {
      // This pooler does not keep prepared statements.
      if (address !== url && name === 'a named statement') continue
      // ways.test.ts shows that these are rejected there.
      if (address !== url && name in WAYS_ACROSS_TRANSACTIONS) continue
      test(name, async () => {
        const observe = async () => {
          await other.query('update invoice set paid = false')
          const { result, spans } = await traced(async () => {
            const [outcome] = await Promise.allSettled([program(rowOf(libraries, 'invoice', 1))])
            return {
              status: outcome.status,
              seen: visible('value' in outcome ? outcome.value : outcome.reason),
            }
          })
          // The stream of `copy to` ends before its commit, with or without a lock.
          await libraries.pool.query('select')
          return { ...result, spans, paid: await one('select array(select id from invoice where paid)') }
        }
        // The first run opens connections and fills caches, which a trace shows.
        await observe()
        const plain = await observe()
        assert.equal(plain.status, name in ERRORS ? 'rejected' : 'fulfilled')
        assert.ok(plain.spans.length > 1, 'the tracer sees the driver')
        const library = (['TypeORM', 'Sequelize'] as const).find((library) => name.startsWith(library))
        assert.deepEqual(await libraries.clients[library ?? 'pool'].lock(fence(), observe), plain)
      })
    }
  })
}
