/** Inside a lock, statements behave as without one. After its end, only queries pass. */
import assert from 'node:assert/strict'
import { EventEmitter, once } from 'node:events'
import { after, describe, test } from 'node:test'
import { Client, LeaseLost, unguarded, type Lease } from 'fencegate'
import pg from 'pg'
import { to as copyTo } from 'pg-copy-streams'
import Cursor from 'pg-cursor'
import { QueryTypes, Sequelize } from 'sequelize'
import { fence, isPaid, one, other, steal, until, url, warningsOf } from './setup.js'

const pool = new pg.Pool({ connectionString: url, max: 1 })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close()]))

async function lostLease(client = locks): Promise<Lease> {
  const lease = await client.lock(fence(), { guard: false })
  await steal(lease.name)
  return lease
}

const under = <T>(lease: Lease, work: () => T) => lease.wrap(work)()
const exists = (relation: string) => one<boolean>('select to_regclass($1) is not null', [relation])
const advisoryLocks = () => one<number>("select count(*)::int from pg_locks where locktype = 'advisory'")

describe('after the lock was lost', () => {
  test('queries still read', async () => {
    const lease = await lostLease()
    const client = await pool.connect()
    await under(lease, async () => {
      assert.deepEqual((await client.query({ name: 'n', text: 'select $1::int n', values: [1] })).rows, [
        { n: 1 },
      ])
      assert.equal(((await client.query('select 1; select 2')) as unknown as []).length, 2)
      assert.deepEqual(await client.query(new Cursor('select 3 n')).read(9), [{ n: 3 }])
      await assert.rejects(client.query('select 1 / 0'), { code: '22012' })
    }).finally(() => client.release())
  })

  test('a query writes no sequence and no large object', async () => {
    await other.query('create sequence if not exists numbers')
    const state = () =>
      one('select (last_value, is_called, (select count(*) from pg_largeobject))::text from numbers')
    const before = await state()
    for (const text of ["select nextval('numbers')", "select lo_from_bytea(0, 'stale')"]) {
      await assert.rejects(
        under(await lostLease(), () => pool.query(text)),
        LeaseLost,
      )
    }
    assert.equal(await state(), before)
  })

  test("Sequelize's connection for reads writes nothing, even if it leads to the primary", async () => {
    await other.query('update invoice set paid = false')
    const sequelize = new Sequelize(url, { logging: false, replication: { read: [{}], write: {} } })
    const locks = new Client(sequelize)
    const pay = () =>
      sequelize.query('update invoice set paid = true returning id', { type: QueryTypes.SELECT })
    await assert.rejects(under(await lostLease(locks), pay), /was lost/)
    assert.equal(await isPaid(1), false)
    await Promise.all([sequelize.close(), locks.close()])
  })

  test('a rollback to a savepoint that gave the fence up does not let a write pass', async () => {
    await other.query('update invoice set paid = false')
    const lease = await locks.lock(fence(), { guard: false })
    const client = await pool.connect()
    await client.query('begin; savepoint a')
    await under(lease, async () => {
      await client.query('select 1')
      await client.query('rollback to a')
      await steal(lease.name)
      await assert.rejects(client.query('update invoice set paid = true'), LeaseLost)
    }).finally(() => client.query('commit').finally(() => client.release()))
    assert.equal(await isPaid(1), false)
  })

  test('a refused commit ends its transaction', async () => {
    await other.query('update invoice set paid = false')
    const lease = await lostLease()
    const client = await pool.connect()
    await client.query('begin; update invoice set paid = true where id = 1')
    await assert.rejects(
      under(lease, () => client.query('commit')),
      LeaseLost,
    )
    await client.query('select 1').finally(() => client.release())
    assert.equal(await isPaid(1), false)
  })

  test('a connection that is older than the client is guarded, also in its open transaction', async () => {
    await other.query('update invoice set paid = false')
    const pool = new pg.Pool({ connectionString: url })
    const client = await pool.connect()
    await client.query('begin')
    // As in older versions of the driver.
    Object.assign(client, { getTransactionStatus: undefined })
    const locks = new Client(pool)
    const write = () => client.query('update invoice set paid = true')
    await assert.rejects(under(await lostLease(locks), write), LeaseLost)
    await client.query('commit').finally(() => client.release())
    assert.equal(await isPaid(1), false)
    await Promise.all([pool.end(), locks.close()])
  })

  test('unguarded runs without the lock, and wrap with it', async () => {
    await other.query('update invoice set paid = false')
    const pay = (id: number) => pool.query('update invoice set paid = true where id = $1', [id])
    const lease = await lostLease()
    await under(lease, () => unguarded(() => pay(1)))
    const events = new EventEmitter()
    let late: Promise<unknown> | undefined
    events.on(
      'job',
      lease.wrap((id: number) => void (late = pay(id))),
    )
    events.emit('job', 2)
    await assert.rejects(late ?? assert.fail(), LeaseLost)
    assert.deepEqual([await isPaid(1), await isPaid(2)], [true, false])
  })
})

describe('statements that span transactions', () => {
  const pooled = new pg.Pool({ connectionString: process.env['PGBOUNCER_URL'] })
  after(() => pooled.end())

  for (const [name, database] of Object.entries({ directly: pool, 'through a pooler': pooled })) {
    test(`create index concurrently and vacuum, ${name}`, async (t) => {
      const warnings = warningsOf(t)
      const locks = new Client(database)
      const create = () => database.query('create index concurrently by_paid on invoice (paid)')
      await assert.rejects(under(await lostLease(locks), create), LeaseLost)
      assert.equal(await exists('by_paid'), false)
      await locks.lock(fence(), async () => {
        await create()
        assert.equal(await exists('by_paid'), true)
        await database.query('vacuum invoice')
        await database.query('drop index concurrently by_paid')
        assert.equal(await advisoryLocks(), 0)
      })
      assert.equal(
        warnings.filter((text) => text.includes('only at the start')).length,
        Number(database === pooled),
      )
    })
  }

  const PAY = 'update invoice set paid = true where id = 1'

  for (const script of [
    `begin; ${PAY}; commit`,
    `begin isolation level serializable; ${PAY}; commit`,
    `begin; savepoint trial; select 1; rollback to trial; ${PAY}; commit`,
    `begin; ${PAY}; commit; analyze invoice`,
  ]) {
    test(`through a pooler, a script with one transaction writes until a takeover: ${script}`, async (t) => {
      await other.query('update invoice set paid = false')
      const locks = new Client(pooled)
      t.after(() => locks.close())
      const run = async () => {
        const client = await pooled.connect()
        await client.query(script).finally(() => client.release(true))
      }
      await assert.rejects(under(await lostLease(locks), run), LeaseLost)
      assert.equal(await isPaid(1), false)
      await locks.lock(fence(), run)
      assert.equal(await isPaid(1), true)
    })
  }

  test('through a pooler, a procedure that gets the token may commit', async (t) => {
    await other.query(`update invoice set paid = false;
      create or replace procedure pay_later(fence text, token text) language plpgsql
      as $$ begin commit; perform fencegate.enter(fence, token); ${PAY}; end $$`)
    const locks = new Client(pooled)
    t.after(() => locks.close())
    await locks.lock(fence(), ({ name, token }) => pooled.query('call pay_later($1, $2)', [name, token]))
    assert.equal(await isPaid(1), true)
  })

  test('a procedure writes nothing after a takeover between its commits', async () => {
    await other.query('update invoice set paid = false')
    const lease = await locks.lock(fence(), { guard: false })
    const batches = `do $$ begin
      update invoice set paid = true where id = 1; commit;
      perform pg_advisory_xact_lock(2); update invoice set paid = true where id = 2; end $$`
    await other.query('select pg_advisory_lock(2)')
    const refused = assert.rejects(under(lease, () => pool.query(batches)))
    await until(() => isPaid(1))
    await steal(lease.name)
    await other.query('select pg_advisory_unlock(2)')
    await refused
    assert.equal(await isPaid(2), false)
  })

  test('the session gives its lock up after a failed script', async () => {
    const client = await pool.connect()
    await using lease = await locks.lock(fence(), { guard: false })
    await assert.rejects(
      under(lease, () => client.query('begin; select 1 / 0')),
      { code: '22012' },
    )
    await client.query('rollback').finally(() => client.release())
    assert.equal(await advisoryLocks(), 0)
  })
})

describe('while the lock is held', () => {
  test('a rollback that is not awaited comes before the write of the next user', async () => {
    await other.query('update invoice set paid = false')
    await using lease = await locks.lock(fence(), { guard: false })
    const client = await pool.connect()
    const next = pool.query('update invoice set paid = true where id = 1')
    await under(lease, async () => {
      await client.query('begin')
      const sent = [client.query('select 1'), client.query('rollback')]
      client.release()
      await Promise.all(sent)
    })
    await next
    assert.equal(await isPaid(1), true)
  })

  test('results, errors and notices are those without a lock', async () => {
    await other.query('create table if not exists only_once (n int unique deferrable initially deferred)')
    const texts = [
      '',
      ';',
      '-- nothing',
      "select ';'",
      'select 1; select 2',
      'selec',
      'commit',
      'lock invoice',
    ]
    texts.push('insert into only_once values (1), (1)', 'select 1; insert into only_once values (1), (1)')
    texts.push('select 1; vacuum', 'show jit', 'discard all', 'begin', 'select 1 / 0', 'select 1', 'rollback')
    const client = await pool.connect()
    const observe = async () => {
      const seen: unknown[] = []
      client.removeAllListeners('notice').on('notice', ({ code }) => seen.push(code))
      for (const text of texts) {
        const results = await client
          .query(text)
          .catch(({ code }: pg.DatabaseError) => ({ command: code, rows: [] }))
        seen.push([results].flat().map(({ command, rows }) => [text, command, rows]))
      }
      return seen
    }
    const plain = await observe()
    assert.deepEqual(await locks.lock(fence(), observe).finally(() => client.release()), plain)
  })

  test('a streamed write commits before the program has read its rows', async () => {
    await other.query('update invoice set paid = false')
    const client = await pool.connect()
    await locks
      .lock(fence(), async () => {
        const rows = client.query(
          copyTo("copy (update invoice set paid = true returning repeat('x', 20000)) to stdout"),
        )
        await until(() => isPaid(1)).finally(() => rows.toArray())
      })
      .finally(() => client.release())
  })

  test('a cursor can be closed at once', async () => {
    await locks.lock(fence(), async () => {
      const client = await pool.connect()
      await client.query(new Cursor('select 1')).close()
      await client.query('select 1').finally(() => client.release())
    })
  })

  test('a notification does not get the lock of a running statement', async () => {
    await using lease = await locks.lock(fence(), { guard: false })
    const client = await pool.connect()
    await client.query('listen jobs')
    let held: Promise<unknown> | undefined
    client.once(
      'notification',
      () => void (held = locks.lock(lease.name, { wait: 0, guard: false }).catch(String)),
    )
    await Promise.all([once(client, 'notification'), under(lease, () => client.query('notify jobs'))])
    client.release(true)
    assert.match(String(await held), /another client holds/)
  })
})
