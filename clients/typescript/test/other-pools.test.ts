/** Connections to a replica, and the pools of other clients. */
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { test, type TestContext } from 'node:test'
import { Client, LeaseLost, unguarded, type ClientOptions } from 'fencegate'
import pg from 'pg'
import { QueryTypes, Sequelize, type Transaction } from 'sequelize'
import { fence, isPaid, other, steal, url, variable } from './setup.js'

test('Sequelize reads from a database without the schema, and writes nothing stale', (t) =>
  useReplica(t, false))

test('Sequelize reads from a database with a schema of its own, and writes nothing stale', (t) =>
  useReplica(t, true))

async function useReplica(t: TestContext, hasSchema: boolean): Promise<void> {
  const database = fence()
  await other.query(`create database "${database}" template template0`)
  if (hasSchema) {
    const replica = Object.assign(new URL(url), { pathname: database }).href
    const schema = new URL('schema.sql', import.meta.resolve('fencegate'))
    const pool = new pg.Pool({ connectionString: replica })
    await pool.query(readFileSync(schema, 'utf8')).finally(() => pool.end())
  }
  const sequelize = new Sequelize(url, { logging: false, replication: { read: [{ database }], write: {} } })
  const locks = new Client(sequelize)
  t.after(() => Promise.all([sequelize.close(), locks.close()]))
  const read = (text: string, transaction: Transaction | null = null) =>
    sequelize.query(text, { type: QueryTypes.SELECT, transaction })
  const inTransaction = (text: string) => sequelize.transaction({ readOnly: true }, (tx) => read(text, tx))
  await read('create table report as select 1 as total')
  await using lease = await locks.lock(fence(), { guard: false })
  for (const run of [inTransaction, read])
    assert.deepEqual(await lease.wrap(run)('table report'), [{ total: 1 }])
  await steal(lease.name)
  for (const run of [inTransaction, read]) {
    for (const write of [
      'delete from report',
      'select 1; commit; delete from report',
      'do $$ begin commit; delete from report; end $$',
    ]) {
      await assert.rejects(lease.wrap(run)(write))
    }
  }
  assert.deepEqual(await read('delete from report returning total'), [{ total: 1 }])
}

/** Returns a new pool with a client of its own. */
function connect(t: TestContext, connectionString = url, options: ClientOptions = {}) {
  const pool = new pg.Pool({ connectionString })
  const locks = new Client(pool, options)
  t.after(() => Promise.all([pool.end(), locks.close()]))
  const pay = (id: number) => pool.query('update invoice set paid = true where id = $1', [id])
  return { pool, locks, pay }
}

const SECOND_POOLS: Record<string, [string, ClientOptions?]> = {
  directly: [url],
  'through a pooler': [variable('PGBOUNCER_URL')],
  'with requireLease': [url, { requireLease: true }],
}

for (const [way, settings] of Object.entries(SECOND_POOLS)) {
  test(`a second client's pool writes until a takeover, ${way}`, async (t) => {
    await other.query('update invoice set paid = false')
    const [{ locks }, second] = [connect(t), connect(t, ...settings)]
    const billing = locks.lock(fence(), async ({ name }) => {
      await second.pay(1)
      await steal(name)
      await assert.rejects(second.pay(2), LeaseLost)
    })
    await assert.rejects(billing, LeaseLost)
    assert.deepEqual([await isPaid(1), await isPaid(2)], [true, false])
  })
}

test("a second client's pool can record a failure under unguarded", async (t) => {
  await other.query('update invoice set paid = false')
  const [{ locks }, second] = [connect(t), connect(t)]
  const billing = locks.lock(fence(), ({ name }) => steal(name).then(() => unguarded(() => second.pay(1))))
  await assert.rejects(billing, LeaseLost)
  assert.equal(await isPaid(1), true)
})

test("a second client's transaction may also enter the fence, or adopt the token", async (t) => {
  await other.query('update invoice set paid = false')
  const [{ locks }, second] = [connect(t), connect(t)]
  await locks.lock(fence(), async (lease) => {
    await second.locks.adopt(lease.name, lease.token, async () => {
      await second.pay(1)
      await second.pool.query('vacuum invoice')
    })
    const client = await second.pool.connect()
    await client.query('begin')
    await lease.enter(client)
    await client.query('update invoice set paid = true where id = 2; commit').finally(() => client.release())
  })
  assert.deepEqual([await isPaid(1), await isPaid(2)], [true, true])
})

test('a lease does not guard the pool of another database', async (t) => {
  const database = fence()
  await other.query(`create database "${database}" template template0`)
  const [{ locks }, reports] = [
    connect(t),
    connect(t, Object.assign(new URL(url), { pathname: database }).href),
  ]
  const billing = locks.lock(fence(), async ({ name }) => {
    await reports.pool.query('create table report ()')
    await steal(name)
    await reports.pool.query('insert into report default values')
  })
  await assert.rejects(billing, LeaseLost)
  assert.equal((await reports.pool.query('table report')).rowCount, 1)
})
