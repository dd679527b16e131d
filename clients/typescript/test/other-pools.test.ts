/** Connections that cannot check the token of a lease, or do not know of it. */
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { test, type TestContext } from 'node:test'
import { Client, unguarded } from 'fencegate'
import pg from 'pg'
import { QueryTypes, Sequelize, type Transaction } from 'sequelize'
import { fence, other, steal, url, warningsOf } from './setup.js'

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
  await using lease = await locks.lock(fence())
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

test("a statement through another client's pool gets one warning, if nothing guards it", async (t) => {
  const warnings = warningsOf(t)
  const [pool, otherPool] = [new pg.Pool({ connectionString: url }), new pg.Pool({ connectionString: url })]
  const [locks, others] = [new Client(pool), new Client(otherPool)]
  t.after(() => Promise.all([pool.end(), otherPool.end(), locks.close(), others.close()]))
  const query = () => otherPool.query('select 1')
  await locks.lock(fence(), async (lease) => {
    await pool.query('select 1')
    await unguarded(query)
    await others.adopt(lease.name, lease.token, query)
    const client = await otherPool.connect()
    await client.query('begin')
    await lease.enter(client)
    await client.query('select 1; commit').finally(() => client.release())
  })
  assert.equal(warnings.join(), '')
  await locks.lock(fence(), () => query().then(query))
  assert.match(warnings.join('\n'), /^the lock .* does not guard .* the pool of another client.*$/)
})
