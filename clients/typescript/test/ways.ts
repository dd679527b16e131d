/** Ways to write. Each sets `paid` of one row, in ordinary code that knows of no lock. */
import assert from 'node:assert/strict'
import { Readable } from 'node:stream'
import { text as readAll } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { eq } from 'drizzle-orm'
import { boolean, integer, pgTable } from 'drizzle-orm/pg-core'
import pg from 'pg'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import Cursor from 'pg-cursor'
import QueryStream from 'pg-query-stream'
import { DataTypes, Transaction, type Sequelize } from 'sequelize'
import type { Libraries, Table } from './libraries.js'

export const FIXTURES = `
  create or replace function pay(target text, id int) returns int language plpgsql as $$
    begin execute format('update %I set paid = true where id = $1', target) using id; return id; end $$;
  create or replace procedure pay_after_commit(target text, id int) language plpgsql as $$
    begin commit; perform pay(target, id); end $$;
  create or replace procedure pay_at_once(target text, id int) language sql as 'select pay(target, id)';
  create table if not exists payment (target text, id int);
  create or replace function book() returns trigger language plpgsql as $$
    begin perform pay(new.target, new.id); return null; end $$;
  create or replace trigger book before insert on payment for each row execute function book();
  create table if not exists only_once (n int unique deferrable initially deferred)`

interface Row extends Libraries {
  table: Table
  id: number
  /** The statement that pays the row. */
  update: string
  /** The function call that does. */
  pay: string
}

export type Way = (row: Row) => PromiseLike<unknown>

export function rowOf(libraries: Libraries, table: Table, id: number): Row {
  const update = `update ${table} set paid = true where id = ${id}`
  return { ...libraries, table, id, update, pay: `pay('${table}', ${id})` }
}

/** The connection stays in the pool after an error, so the next way finds what this one has left. */
export function onConnection(write: (client: pg.PoolClient, row: Row) => Promise<unknown>): Way {
  return async (row) => {
    const client = await row.pool.connect()
    try {
      return await write(client, row)
    } catch (error) {
      await client.query('rollback')
      throw error
    } finally {
      client.release()
    }
  }
}

/** Sends the texts one after the other, on one connection. */
export function texts(list: (row: Row) => string[]): Way {
  return onConnection(async (client, row) => {
    const results = []
    for (const text of list(row)) results.push(await client.query(text))
    return results
  })
}

async function readCursor(client: pg.PoolClient, text: string): Promise<void> {
  const cursor = client.query(new Cursor(text))
  assert.equal((await cursor.read(9)).length, 1)
  await cursor.close()
}

const copyPayment = (client: pg.PoolClient, { table, id }: Row) =>
  pipeline(Readable.from([`${table}\t${id}\n`]), client.query(copyFrom('copy payment from stdin')))

const drizzleTable = (name: Table) => pgTable(name, { id: integer().primaryKey(), paid: boolean().notNull() })
const model = (sequelize: Sequelize, name: Table) =>
  sequelize.define(name, { paid: DataTypes.BOOLEAN }, { tableName: name, timestamps: false })

/** After its first commit, a pooler may give such a statement another session. */
export const WAYS_ACROSS_TRANSACTIONS: Record<string, Way> = {
  'a procedure that commits': texts(({ table, id }) => [`call pay_after_commit('${table}', ${id})`]),
  'a block that commits': texts(({ update }) => [`do $$ begin commit; ${update}; end $$`]),
  'a script with two transactions': texts(({ update }) => [`begin; commit; begin; ${update}; commit`]),
  'a script that writes after its commit': texts(({ update }) => ['begin', `commit; ${update}`]),
  'a commit behind nested comments': texts(({ update }) => [`select 1; /* /* */ */ -- \r commit; ${update}`]),
}

/** The driver's pipeline mode has neither cursors nor streams. */
export const WAYS_WITH_STREAMS: Record<string, Way> = {
  'a cursor': onConnection((client, { update }) => readCursor(client, `${update} returning ';' || id`)),
  'a cursor that selects a function': onConnection((client, { pay }) => readCursor(client, `select ${pay}`)),
  'a cursor, without awaiting begin': onConnection(async (client, { update }) => {
    await Promise.all([client.query('begin'), readCursor(client, `${update} returning id`)])
    await client.query('commit')
  }),
  'a stream of rows': onConnection(async (client, { pay, id }) => {
    assert.deepEqual(await client.query(new QueryStream(`select ${pay}`)).toArray(), [{ pay: id }])
  }),
  'rows in pages': ({ pool, pay }) => pool.query({ text: `select ${pay}`, rows: 5 } as pg.QueryConfig),
  'copy from': onConnection(copyPayment),
  'copy from, in a transaction': onConnection(async (client, row) => {
    await client.query('begin')
    await copyPayment(client, row)
    await client.query('commit')
  }),
  'copy to': onConnection(async (client, { update, id }) => {
    assert.equal(await readAll(client.query(copyTo(`copy (${update} returning id) to stdout`))), `${id}\n`)
  }),
}

/** Writes to other objects than rows. `made` counts them, and `undo` removes them. */
export const OTHER_WRITES = {
  ways: {
    'refresh materialized view': 'refresh materialized view refreshed',
    'a large object': "select lo_put(7, 0, 'new')",
    'an index, concurrently': 'create index concurrently made_index on payment (id)',
  },
  made: `select (select relispopulated::int from pg_class where relname = 'refreshed')
    + (lo_get(7) <> 'old')::int + (to_regclass('made_index') is not null)::int`,
  undo: `drop materialized view if exists refreshed;
    create materialized view refreshed as select 1 with no data;
    select lo_unlink(oid) from pg_largeobject_metadata where oid = 7; select lo_from_bytea(7, 'old');
    drop index if exists made_index`,
}

/** Each one gives the token's lock up, in a transaction that has entered the fence after a savepoint. */
export const ENDINGS: Record<string, string[]> = {
  'commit as text': ['commit'],
  'rollback as text': ['rollback'],
  'commit and chain': ['commit and chain'],
  'a failed commit': ['insert into only_once values (0), (0)', 'commit'],
  'a rollback to a savepoint': ['rollback to first'],
}

export const WAYS: Record<string, Way> = {
  'pool.query': ({ pool, update }) => pool.query(update),
  'with values': ({ pool, table, id }) => pool.query(`update ${table} set paid = true where id = $1`, [id]),
  'a named statement': ({ pool, table, id }) =>
    pool.query({ name: `pay ${table}`, text: `select pay('${table}', $1)`, values: [id] }),
  'a function that writes': ({ pool, pay }) => pool.query(`select ${pay}`),
  'values of a function': ({ pool, pay }) => pool.query(`values (${pay})`),
  'a query that writes': ({ pool, update }) => pool.query(`with a as (${update} returning 1) select from a`),
  'own type parsers': ({ pool, pay }) =>
    pool.query({ text: `select ${pay}`, types: { getTypeParser: () => Number } }),
  parentheses: ({ pool, update }) => pool.query(`(with a as (${update} returning 1) select from a)`),
  explain: ({ pool, update }) =>
    pool.query(`explain (analyze, timing off, summary off, costs off, buffers off) ${update}`),
  'create table as': texts(({ pay, id }) => [`create table c${id} as select ${pay}`, `drop table c${id}`]),
  'explain of create table as': texts(({ pay, id }) => [
    `explain (analyze, timing off, summary off, costs off, buffers off) create table c${id} as select ${pay}`,
    `drop table c${id}`,
  ]),
  'select into': texts(({ pay, id }) => [`select ${pay} into c${id}`, `drop table c${id}`]),
  'a procedure': ({ pool, table, id }) => pool.query('call pay_at_once($1, $2)', [table, id]),
  'a block': ({ pool, update }) => pool.query(`do $$ begin ${update}; end $$`),
  'a cursor in SQL': texts(({ pay }) => ['begin', `declare c cursor for select ${pay}`, 'fetch c', 'commit']),
  'several statements': ({ pool, update }) => pool.query(`select 1; ${update}`),
  'several queries': ({ pool, pay }) => pool.query(`select 1; select ${pay}`),
  'a setting first': ({ pool, update }) => pool.query(`set application_name = 'a'; ${update}`),
  'a setting first, in a transaction': texts(({ update }) => [
    'begin',
    `set local jit = off; ${update}`,
    'end',
  ]),
  'a comment that names begin': ({ pool, update }) => pool.query(`/* /* */ begin */ ${update}`),
  'prepare in SQL': ({ pool, update }) => pool.query(`prepare p as ${update}; execute p; deallocate p`),
  'begin and commit': texts(({ update }) => ['BEGIN', update, 'COMMIT']),
  'a script with its own transaction': texts(({ update }) => [
    `begin isolation level repeatable read; ${update}; commit`,
  ]),
  'a script that leaves its transaction open': texts(({ update }) => [`begin; ${update}`, 'commit']),
  'set transaction and lock table': texts(({ table, update }) => [
    'begin',
    `lock table ${table} in row exclusive mode`,
    'set transaction isolation level repeatable read',
    update,
    'commit',
  ]),
  'after a failed commit': onConnection(async (client, { update, id }) => {
    await client.query('begin')
    await client.query('insert into only_once values ($1), ($1)', [id])
    await client.query('commit').catch(() => client.query(update))
  }),
  'after rejected values': onConnection(async (client, { update }) => {
    await assert.rejects(client.query('select $1', 5 as never), /must be an array/)
    await client.query(update)
  }),
  'without awaiting': onConnection((client, { update }) =>
    Promise.all(['begin', 'select 1', update, 'commit'].map((text) => client.query(text))),
  ),
  'after a rollback that is not awaited': onConnection((client, { update }) =>
    Promise.all(['begin', 'rollback', update].map((text) => client.query(text))),
  ),
  callbacks: ({ pool, update }) =>
    new Promise((resolve, reject) => {
      pool.connect((error, client, done) => {
        if (!client) return reject(error ?? new Error())
        client.query('begin', () => {
          client.query(update, (failure) => {
            client.query(failure ? 'rollback' : 'commit', (lastError) => {
              done()
              if (failure ?? lastError) reject(failure ?? lastError)
              else resolve(undefined)
            })
          })
        })
      })
    }),
  'a callback in the config': onConnection(
    (client, { update }) =>
      new Promise((resolve, reject) => {
        const callback = (error?: Error) => (error ? reject(error) : resolve(undefined))
        void client.query({ text: update, callback } as pg.QueryConfig)
      }),
  ),
  'new pg.Query': onConnection(
    (client, { update }) =>
      new Promise((resolve, reject) => {
        client
          .query(new pg.Query(`select 1; ${update}`))
          .on('end', resolve)
          .on('error', reject)
      }),
  ),
  Drizzle: ({ drizzle, table, id }) => {
    const rows = drizzleTable(table)
    return drizzle.update(rows).set({ paid: true }).where(eq(rows.id, id))
  },
  'Drizzle, transaction': ({ drizzle, update }) =>
    drizzle.transaction((tx) => tx.execute(update), { isolationLevel: 'repeatable read' }),
  Kysely: ({ kysely, table, id }) =>
    kysely.updateTable(table).set({ paid: true }).where('id', '=', id).execute(),
  'Kysely, transaction': ({ kysely, table, id }) =>
    kysely
      .transaction()
      .setIsolationLevel('repeatable read')
      .execute((tx) => tx.updateTable(table).set({ paid: true }).where('id', '=', id).execute()),
  Knex: ({ knex, table, id }) => knex(table).update({ paid: true }).where({ id }).then(),
  'Knex, transaction': ({ knex, table, id }) =>
    knex.transaction((tx) => tx(table).update({ paid: true }).where({ id }), {
      isolationLevel: 'repeatable read',
    }),
  Prisma: ({ prisma, table, id }) =>
    (prisma[table] as typeof prisma.invoice).update({ where: { id }, data: { paid: true } }),
  'Prisma, batch': ({ prisma, update }) => prisma.$transaction([prisma.$executeRawUnsafe(update)]),
  'Prisma, transaction': ({ prisma, table, id }) =>
    prisma.$transaction(
      (tx) => (tx[table] as typeof prisma.invoice).update({ where: { id }, data: { paid: true } }),
      {
        isolationLevel: 'RepeatableRead',
        maxWait: 60_000,
      },
    ),
  TypeORM: ({ typeorm, update }) => typeorm.query(update),
  'TypeORM, transaction': ({ typeorm, update }) =>
    typeorm.transaction('REPEATABLE READ', (tx) => tx.query(update)),
  Sequelize: ({ sequelize, table, id }) => model(sequelize, table).update({ paid: true }, { where: { id } }),
  'Sequelize, transaction': ({ sequelize, table, id }) =>
    sequelize.transaction({ isolationLevel: Transaction.ISOLATION_LEVELS.REPEATABLE_READ }, (transaction) =>
      model(sequelize, table).update({ paid: true }, { where: { id }, transaction }),
    ),
}
