/** `client.migrate`, with which an application installs the schema at its start. */
import assert from 'node:assert/strict'
import { test, type TestContext } from 'node:test'
import { Client } from 'fencegate'
import pg from 'pg'
import postgres from 'postgres'
import { Sequelize } from 'sequelize'
import { fence, other, until, url, warningsOf } from './setup.js'

async function newDatabase(): Promise<string> {
  const name = fence()
  await other.query(`create database "${name}" template template0`)
  return Object.assign(new URL(url), { pathname: name }).href
}

function ofPool(t: TestContext, address: string): Client {
  // A migration takes longer than this timeout.
  const locks = new Client(new pg.Pool({ connectionString: address, query_timeout: 1 }), {
    requireLease: true,
  })
  t.after(() => locks.close())
  return locks
}

const clients: Record<string, typeof ofPool> = {
  'node-postgres': ofPool,
  Sequelize(t, address) {
    const locks = new Client(new Sequelize(address, { logging: false }))
    t.after(() => locks.close())
    return locks
  },
  'postgres.js'(t, address) {
    const sql = postgres(address, { onnotice: () => undefined })
    t.after(() => sql.end())
    return new Client(sql)
  },
}

for (const [driver, createClient] of Object.entries(clients)) {
  test(`migrate installs the schema, and reports warnings: ${driver}`, async (t) => {
    const [address, emitted] = [await newDatabase(), warningsOf(t)]
    const [locks, admin] = [createClient(t, address), new pg.Pool({ connectionString: address })]
    t.after(() => admin.end())
    assert.deepEqual(await Promise.all([locks.migrate(), locks.migrate()]), [[], []])
    await locks.lock('installed', () => undefined)
    assert.equal((await admin.query("select from fencegate.fences where name = 'installed'")).rowCount, 1)

    await admin.query(`create table lost ();
      select fencegate.protect('lost', 'f');
      alter table lost disable trigger user`)
    const warnings = await locks.migrate()
    assert.match(warnings.join(), /fencegate\.protect\('public\.lost', fence => 'f'/)
    await until(() => emitted.length > 0)
    assert.deepEqual(emitted, warnings)
  })
}

test('a role that may not migrate learns the remedy', async (t) => {
  const role = fence()
  await other.query(`create role "${role}" login`)
  const locks = ofPool(t, (await newDatabase()).replace('postgres@', `${role}@`))
  await assert.rejects(locks.migrate(), /permission denied.*as the owner of the database/)
})

test('migrate needs a database', async () => {
  await assert.rejects(new Client(undefined, { gateway: 'http://gateway.invalid' }).migrate(), TypeError)
})
