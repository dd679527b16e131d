/** Connections to a replica, and the pools of other clients. */
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { test, type TestContext } from 'node:test'
import { Client, LeaseLost, unguarded, type ClientOptions } from 'fencegate'
import pg from 'pg'
import { QueryTypes, Sequelize, type Transaction } from 'sequelize'
import { fence, isHeld, isPaid, other, outcomes, steal, until, url, variable, warningsOf } from './setup.js'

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

test('the pool of another database at its connection limit costs no lock', async (t) => {
  const name = fence()
  await other.query(`create role "${name}" login connection limit 1`)
  await other.query(`create database "${name}" owner "${name}" template template0`)
  const reports = connect(t, Object.assign(new URL(url), { username: name, pathname: name }).href)
  await reports.pool.query('create table report ()')
  await connect(t).locks.lock(fence(), () => reports.pool.query('insert into report default values'))
  assert.equal((await reports.pool.query('table report')).rowCount, 1)
})

test("a second client's pool at its connection limit writes nothing stale", async (t) => {
  await other.query('update invoice set paid = false')
  const role = fence()
  await other.query(`create role "${role}" login connection limit 1 in role pg_read_all_data`)
  await other.query(`grant pg_write_all_data to "${role}"`)
  const second = connect(t, Object.assign(new URL(url), { username: role }).href)
  await second.pay(1)
  const billing = connect(t).locks.lock(fence(), ({ name }) => steal(name).then(() => second.pay(2)))
  await assert.rejects(billing, LeaseLost)
  assert.equal(await isPaid(2), false)
})

const PAY = 'update invoice set paid = true where id = 1'
/** It looks like a read. */
const PAY_IN_QUERY = 'select pay_invoice()'

/** Returns a client, and an open transaction on the pool of a second one. */
async function surround(t: TestContext, connectionString = url, begin = 'begin') {
  await other.query(`update invoice set paid = false;
    create or replace function pay_invoice() returns void language sql as '${PAY}'`)
  t.after(() => client.release(true))
  const client = await connect(t, connectionString).pool.connect()
  await client.query(begin)
  return { ...connect(t), client, name: fence() }
}

for (const [way, address] of [
  ['directly', url],
  ['through a pooler', variable('PGBOUNCER_URL')],
]) {
  test(`a second client's transaction that reads around locks delays none, ${way}`, async (t) => {
    for (const begin of ['begin', 'begin isolation level repeatable read; select 1']) {
      const { locks, client, name } = await surround(t, address, begin)
      const read = () => client.query('select 1')
      for (let round = 0; round < 2; round++) await locks.lock(name, { wait: 0 }, read)
      assert.equal((await locks.onceFor(name, '2026-01-01', read)).ran, true)
      assert.equal(await isHeld(name), false)
      assert.equal((await client.query('commit')).command, 'COMMIT')
    }
  })
}

for (const write of [PAY, PAY_IN_QUERY]) {
  test(`a second client's transaction around a lock keeps it until the commit: ${write}`, async (t) => {
    const { locks, client, name } = await surround(t)
    await locks.lock(name, { ttl: 600_000 }, () => client.query(write))
    assert.equal(await isHeld(name), true)
    await client.query('commit')
    await until(async () => !(await isHeld(name)))
    assert.equal(await isPaid(1), true)
  })

  test(`a second client's transaction around a lock writes nothing after a takeover: ${write}`, async (t) => {
    const { locks, client, name } = await surround(t)
    const billing = locks.lock(name, async () => {
      await client.query('select 1')
      await steal(name)
      await assert.rejects(client.query(write), LeaseLost)
    })
    await assert.rejects(billing, LeaseLost)
    assert.equal((await client.query('commit')).command, 'ROLLBACK')
    assert.equal(await isPaid(1), false)
  })

  test(`a second client's transaction cannot commit after the next holder began: ${write}`, async (t) => {
    const warnings = warningsOf(t)
    const { locks, client, name } = await surround(t)
    await locks.lock(name, { ttl: 2000 }, () => client.query(write))
    await locks.lock(name, { wait: 60_000 }, () => undefined)
    await assert.rejects(client.query('commit'))
    assert.equal(await isPaid(1), false)
    assert.match(warnings.join(), /stays held until a transaction on the pool of another client has ended/)
  })

  test(`a job fails if a second client's transaction around it has written: ${write}`, async (t) => {
    const { locks, client, name } = await surround(t)
    const job = locks.onceFor(name, '2026-01-01', () => client.query(write))
    await assert.rejects(job, /TypeError: .* began before the lock, on the pool of another client.*unguarded/)
    assert.deepEqual([await isPaid(1), await outcomes(name)], [false, ['failed']])
  })
}

test("a second client's transaction writes no foreign table after a takeover", async (t) => {
  const { hostname, port, username, pathname } = new URL(url)
  await other.query(`create extension if not exists postgres_fdw;
    create server loopback foreign data wrapper postgres_fdw
      options (host '${hostname}', port '${port}', dbname '${pathname.slice(1)}');
    create user mapping for current_user server loopback options (user '${username}');
    create foreign table remote_invoice (id int, paid boolean) server loopback options (table_name 'invoice')`)
  const { locks, client, name } = await surround(t)
  t.after(() => other.query('drop server loopback cascade'))
  const write = 'with paid as (update remote_invoice set paid = true where id = 1) select'
  await assert.rejects(
    locks.lock(name, () => steal(name).then(() => client.query(write))),
    LeaseLost,
  )
  await client.query('commit')
  assert.equal(await isPaid(1), false)
})

test("a second client's transaction around a lock outlasts an error of the work", async (t) => {
  const { locks, client, name } = await surround(t)
  const work = () => client.query(PAY).then(() => Promise.reject(new Error('declined')))
  await assert.rejects(locks.lock(name, work), /declined/)
  await client.query('rollback')
  await until(async () => !(await isHeld(name)))
  assert.deepEqual(await outcomes(name), ['failed'])
})

test("a second client's transaction that begins inside a lock must commit there", async (t) => {
  const { locks, client, name } = await surround(t, url, 'select 1')
  const forgetful = locks.lock(name, () => client.query('begin').then(() => client.query(PAY)))
  await assert.rejects(forgetful, /a transaction was still open/)
})
