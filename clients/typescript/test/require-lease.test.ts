/** The option `requireLease`. ways.test.ts tries it with each way to write. */
import assert from 'node:assert/strict'
import { text as readAll } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { after, before, beforeEach, describe, test } from 'node:test'
import { Client, NoLease, unguarded } from 'fencegate'
import pg from 'pg'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import Cursor from 'pg-cursor'
import QueryStream from 'pg-query-stream'
import postgres from 'postgres'
import { startStandby } from './servers.js'
import { fence, isPaid, one, other, until, url, variable, warningsOf } from './setup.js'

const PAY = 'update invoice set paid = true where id = 1'

/** Returns a client with one connection of its pool. */
async function connect(connectionString: string, requireLease = true) {
  const pool = new pg.Pool({ connectionString })
  const locks = new Client(pool, { requireLease })
  const client = await pool.connect()
  return {
    locks,
    client,
    async send(...texts: string[]) {
      for (const text of texts) await client.query(text)
    },
    async [Symbol.asyncDispose]() {
      client.release(true)
      await Promise.all([pool.end(), locks.close()])
    },
  }
}

async function assertReads(client: pg.PoolClient): Promise<void> {
  const text = 'select id from invoice where id < 3 order by id'
  const rows = [{ id: 1 }, { id: 2 }]
  for (const isInTransaction of [false, true]) {
    if (isInTransaction) await client.query('begin isolation level repeatable read')
    assert.deepEqual((await client.query(text)).rows, rows)
    assert.deepEqual(await client.query(new QueryStream(text, [], { batchSize: 1 })).toArray(), rows)
    assert.equal(await readAll(client.query(copyTo(`copy (${text}) to stdout`))), '1\n2\n')
    const cursor = client.query(new Cursor(text))
    assert.deepEqual(await cursor.read(1), [{ id: 1 }])
    await cursor.close()
    await client.query(`set local jit = off; ${text}`)
    if (isInTransaction) assert.equal((await client.query('commit')).command, 'COMMIT')
  }
  await assert.rejects(client.query('select 1 / 0'), { code: '22012' })
}

for (const [name, address] of Object.entries({
  directly: url,
  'behind PgBouncer': variable('PGBOUNCER_URL'),
})) {
  describe(name, () => {
    let worker: Awaited<ReturnType<typeof connect>>
    before(async () => (worker = await connect(address)))
    after(() => worker[Symbol.asyncDispose]())
    beforeEach(() => other.query('update invoice set paid = false'))

    test('reads work without a warning', async (t) => {
      const warnings = warningsOf(t)
      await assertReads(worker.client)
      assert.deepEqual(warnings, [])
    })

    for (const commit of ['commit', 'END;', 'commit and chain', "prepare transaction 'a'"]) {
      test(`${commit} is refused and logged, and leaves no write on the connection`, async (t) => {
        const warnings = warningsOf(t)
        await worker.send('begin', 'savepoint a', PAY)
        await assert.rejects(worker.send(commit), NoLease)
        await worker.locks.lock(fence(), () => worker.send('select 1', 'commit'))
        assert.deepEqual([await isPaid(1), warnings.length], [false, 1])
      })
    }

    test('a script with a commit is rejected, and aborts its transaction', async () => {
      await worker.send('begin', PAY, 'savepoint a')
      for (const script of ['select 1; commit', 'rollback to a; commit'])
        await assert.rejects(worker.send(script), NoLease)
      await worker.locks.lock(fence(), () => worker.send('commit'))
      assert.equal(await isPaid(1), false)
    })

    test('row locks, DDL and writes under unguarded are refused', async () => {
      for (const text of [PAY, 'select from invoice for update', 'create table refused ()', 'vacuum invoice'])
        await assert.rejects(
          worker.locks.lock(fence(), () => unguarded(() => worker.send(text))),
          NoLease,
        )
      assert.deepEqual([await isPaid(1), await one("select to_regclass('refused')")], [false, null])
    })

    test('a holder commits after it has rolled its only write back to a savepoint', async () => {
      await worker.locks.lock(fence(), () =>
        worker.send('begin', 'savepoint a', PAY, 'rollback to a', 'commit'),
      )
    })

    test('enter counts unless it was rolled back, and a token alone does not', async () => {
      await using lease = await worker.locks.lock(fence())
      await worker.send('begin', `set local fencegate.token = '${lease.token}'`, 'savepoint a')
      await lease.enter(worker.client)
      await assert.rejects(worker.send('rollback to a', PAY, 'commit'), NoLease)
      assert.equal(await isPaid(1), false)
      await worker.send('begin')
      await lease.enter(worker.client)
      await worker.send(PAY, 'commit')
      assert.equal(await isPaid(1), true)
    })
  })
}

test('a stream that writes a temporary table is rolled back', async (t) => {
  const warnings = warningsOf(t)
  await using worker = await connect(url)
  await worker.locks.lock(fence(), () => worker.send('create temporary table staged (id int)'))
  await assert.rejects(pipeline(['1\n'], worker.client.query(copyFrom('copy staged from stdin'))), NoLease)
  await worker.client.query(new QueryStream('insert into staged values (1) returning id')).toArray()
  await until(() => warnings.length === 2)
  assert.equal((await worker.client.query('table staged')).rowCount, 0)
})

test('the warning shows each writer of a busy pool, and the way out', async (t) => {
  const pool = new pg.Pool({ connectionString: url, max: 1 })
  const locks = new Client(pool, { requireLease: true })
  t.after(() => Promise.all([pool.end(), locks.close()]))
  const warnings: string[] = []
  const listen = (warning: Error & { detail?: string }) => warnings.push(warning.message + warning.detail)
  process.on('warning', listen)
  t.after(() => process.off('warning', listen))
  const limit = Error.stackTraceLimit

  const storeReceipt = () => pool.query(PAY)
  const storeRefund = () => pool.query(PAY)
  async function storeInTransaction() {
    const client = await pool.connect()
    await client.query('begin')
    await client.query(PAY)
    await client.query('commit').finally(() => client.release())
  }
  await Promise.allSettled([storeReceipt(), storeRefund(), storeInTransaction()])

  await until(() => warnings.length === 3)
  const writers = warnings.map((warning) => warning.match(/(?<=at )store\w+/g))
  assert.deepEqual(writers, [['storeReceipt'], ['storeRefund'], ['storeInTransaction']])
  assert.match(warnings.join(), /remove requireLease: writes under a lock stay guarded/)
  assert.equal(Error.stackTraceLimit, limit)
})

test('under a lease, the option sends nothing more', async () => {
  const name = fence()
  const bytesSent = async (requireLease: boolean) => {
    await using worker = await connect(url, requireLease)
    await worker.locks.lock(name, () => worker.send(PAY, 'begin', PAY, 'commit'))
    return (worker.client.connection.stream as unknown as { bytesWritten: number }).bytesWritten
  }
  assert.equal(await bytesSent(true), await bytesSent(false))
})

test('reads work on a standby', async (t) => {
  await using worker = await connect(await startStandby(t, url))
  await assertReads(worker.client)
  await assert.rejects(worker.send(PAY), { code: '25006' })
})

test('the option needs a pool that the client can guard', () => {
  for (const database of [undefined, postgres(url)])
    assert.throws(() => new Client(database, { requireLease: true }), /needs a pool to guard/)
  assert.throws(() => new Client(new pg.Pool(), { requireLease: 'false' as never }), /true or false/)
})
