/**
 * Runs each way to write without a lock, while it is held, after it was lost, and with `requireLease`. The
 * rows decide.
 */
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, before, describe, test } from 'node:test'
import { inspect } from 'node:util'
import { LeaseLost, NoLease } from 'fencegate'
import type pg from 'pg'
import { connect, type Libraries, type Table } from './libraries.js'
import { fence, isPaid, one, other, steal, url } from './setup.js'
import {
  ENDINGS,
  FIXTURES,
  OTHER_WRITES,
  rowOf,
  WAYS,
  WAYS_ACROSS_TRANSACTIONS,
  WAYS_WITH_STREAMS,
} from './ways.js'

const pooler = process.env['PGBOUNCER_URL'] ?? assert.fail('PGBOUNCER_URL is not set')
const all = { ...WAYS, ...WAYS_WITH_STREAMS, ...WAYS_ACROSS_TRANSACTIONS }

// This pooler does not keep prepared statements.
const unnamed = Object.fromEntries(
  Object.entries({ ...WAYS, ...WAYS_WITH_STREAMS }).filter(([way]) => way !== 'a named statement'),
)

const settings = [
  { name: 'three connections', url, pool: { max: 3 }, ways: all },
  { name: 'one busy connection', url, pool: { max: 1 }, ways: all },
  {
    name: 'pipeline mode',
    url,
    pool: { max: 1, pipeline: true },
    ways: { ...WAYS, ...WAYS_ACROSS_TRANSACTIONS },
  },
  { name: 'PgBouncer in transaction mode', url: pooler, pool: { max: 1 }, ways: unnamed },
]

const paid = (table: Table) => one(`select array(select id from ${table} where paid order by id)`)

for (const { name, url, pool, ways } of settings) {
  describe(name, () => {
    let libraries: Libraries
    let requiring: Libraries
    before(async () => {
      await other.query(FIXTURES)
      libraries = await connect(url, pool)
      requiring = await connect(url, pool, { requireLease: true })
    })
    after(() => Promise.all([libraries.end(), requiring.end()]))

    for (const [way, write] of Object.entries(ways)) {
      const library = (['TypeORM', 'Sequelize'] as const).find((library) => way.startsWith(library))

      test(`${way}, with requireLease`, async (t) => {
        const { mock: warnings } = t.mock.method(process, 'emitWarning', () => undefined)
        const pay = async (id: number) => write(rowOf(requiring, 'invoice', id))
        await other.query('update invoice set paid = false')
        // A library may wrap the error.
        await assert.rejects(pay(1), (error) => inspect(error).includes('this code has no lease'))
        assert.match(warnings.calls.map((call) => String(call.arguments[0])).join(), /has no lease/)
        await requiring.clients[library ?? 'pool'].lock(fence(), () => pay(2))
        assert.deepEqual(await paid('invoice'), [2])
      })

      test(way, async () => {
        const locks = libraries.clients[library ?? 'pool']
        const pay = (table: Table, id: number) => write(rowOf(libraries, table, id))
        /** Has the pool's only connection used by code without a lock, so that the write waits for it. */
        const occupy = () => libraries.pool.query('select pg_sleep(0.01)')
        const [lock, lost] = [fence(), fence()]
        await other.query('update invoice set paid = false')

        await pay('invoice', 1)
        const [held, stale] = [
          await locks.lock(lock, { guard: false }),
          await locks.lock(lost, { guard: false }),
        ]
        await steal(lost)
        await Promise.all([
          occupy(),
          held.wrap(pay)('invoice', 2),
          pay('invoice', 3),
          held.wrap(pay)('invoice', 4),
        ])
        // The second time, the client knows of the loss.
        for (const id of [5, 6]) await Promise.all([occupy(), assert.rejects(stale.wrap(pay)('invoice', id))])
        assert.ok(stale.signal.reason instanceof LeaseLost)
        assert.equal(await held.release(), true)
        await assert.rejects(held.wrap(pay)('invoice', 7))
        await pay('invoice', 8)
        assert.deepEqual(await paid('invoice'), [1, 2, 3, 4, 8])

        await locks.lock('billed', async ({ token }) => {
          await other.query(`select fencegate.enter('billed', '${token}'); update billed set paid = false`)
          await pay('billed', 1)
        })
        await assert.rejects(async () => pay('billed', 2), 'no token stays on the connection')
        assert.deepEqual(await paid('billed'), [1])
      })
    }

    for (const [way, write] of Object.entries(url === pooler ? WAYS_ACROSS_TRANSACTIONS : {})) {
      test(`${way} is rejected under a lock`, async () => {
        await other.query('update invoice set paid = false')
        const pay = async (libraries: Libraries, id: number) => write(rowOf(libraries, 'invoice', id))
        await assert.rejects(pay(requiring, 1), NoLease)
        await assert.rejects(
          libraries.clients.pool.lock(fence(), () => pay(libraries, 2)),
          /goes on after a commit.*behind a pooler/,
        )
        await pay(libraries, 3)
        assert.deepEqual(await paid('invoice'), [3])
      })
    }

    for (const [way, text] of Object.entries(OTHER_WRITES.ways)) {
      test(`${way}, with requireLease`, async () => {
        await other.query(OTHER_WRITES.undo)
        await assert.rejects(requiring.pool.query(text), NoLease)
        assert.equal(await one(OTHER_WRITES.made), 0)
        await requiring.clients.pool.lock(fence(), () => requiring.pool.query(text))
        assert.equal(await one(OTHER_WRITES.made), 1)
      })

      test(way, async () => {
        for (const mode of ['free', 'held', 'lost']) {
          await other.query(OTHER_WRITES.undo)
          const lease = await libraries.clients.pool.lock(fence(), { guard: false })
          if (mode === 'lost') await steal(lease.name)
          const write = () => libraries.pool.query(text)
          const writing = mode === 'free' ? write() : lease.wrap(write)()
          await (mode === 'lost' ? assert.rejects(writing, LeaseLost) : writing)
          assert.equal(await one(OTHER_WRITES.made), Number(mode !== 'lost'), mode)
          await lease.release()
        }
      })
    }

    for (const [ending, texts] of Object.entries(ENDINGS)) {
      test(`a write without the lease after ${ending}, with requireLease`, async (t) => {
        await other.query('update invoice set paid = false')
        await using lease = await requiring.clients.pool.lock(fence())
        const connection = await requiring.pool.connect()
        t.after(() => connection.release())
        const send = lease.wrap((text: string) => connection.query(text))
        for (const text of ['begin', 'savepoint first', 'select 1', ...texts])
          await send(text).catch(({ code }: pg.DatabaseError) => assert.equal(code, '23505'))
        const writing = connection.query('update invoice set paid = true where id = 1')
        await assert.rejects(
          writing.then(() => connection.query('commit')),
          NoLease,
        )
        assert.equal(await isPaid(1), false)
      })

      test(`a write after ${ending}`, async () => {
        for (const isLost of [false, true]) {
          await other.query('update invoice set paid = false')
          const connection = await libraries.pool.connect()
          const writing = libraries.clients.pool.lock(fence(), async (lease) => {
            for (const text of ['begin', 'savepoint first', 'select 1']) await connection.query(text)
            for (const text of texts)
              await connection.query(text).catch(({ code }: pg.DatabaseError) => assert.equal(code, '23505'))
            if (isLost) await steal(lease.name)
            await connection
              .query('update invoice set paid = true where id = 1')
              .finally(() => connection.query('commit'))
          })
          await (isLost ? assert.rejects(writing, LeaseLost) : writing).finally(() => connection.release())
          assert.equal(await isPaid(1), !isLost)
        }
      })
    }
  })
}

/** For each case that all clients share, the way or the setting that covers it. */
const SHARED_CASES = {
  statement: 'pool.query',
  parameters: 'with values',
  prepared: 'a named statement',
  'after-comment': 'a comment that names begin',
  function: 'a function that writes',
  'writing-with': 'a query that writes',
  'select-into': 'select into',
  'explain-analyze': 'explain',
  refresh: 'refresh materialized view',
  'large-object': 'a large object',
  'do-block': 'a block',
  batch: 'Prisma, batch',
  'copy-in': 'copy from',
  'copy-out': 'copy to',
  'streamed-rows': 'a cursor',
  script: 'several statements',
  'script-with-transaction': 'a script with its own transaction',
  'script-after-commit': 'a script that writes after its commit',
  'procedure-that-commits': 'a procedure that commits',
  'do-block-that-commits': 'a block that commits',
  'concurrent-index': 'an index, concurrently',
  transaction: 'begin and commit',
  'isolation-level': 'set transaction and lock table',
  'after-commit-as-text': 'commit as text',
  'after-rollback-as-text': 'rollback as text',
  'after-chain': 'commit and chain',
  'after-failed-commit': 'a failed commit',
  'after-savepoint': 'a rollback to a savepoint',
  'busy-pool': 'one busy connection',
  'custom-types': 'own type parsers',
}

test('the table covers the cases of all clients', () => {
  const list = readFileSync(new URL('../../../behaviour/ways.txt', import.meta.url), 'utf8')
  assert.deepEqual(new Set(Object.keys(SHARED_CASES)), new Set(list.match(/^[^#\s]+/gm)))
  const names = [
    ...Object.keys({ ...all, ...OTHER_WRITES.ways, ...ENDINGS }),
    ...settings.map(({ name }) => name),
  ]
  for (const way of Object.values(SHARED_CASES)) assert.ok(names.includes(way), way)
})
