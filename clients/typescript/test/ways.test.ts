/** Runs each way to write without a lock, while it is held, and after it was lost. The rows decide. */
import assert from 'node:assert/strict'
import { after, before, describe, test } from 'node:test'
import { LeaseLost } from 'fencegate'
import { connect, type Libraries, type Table } from './libraries.js'
import { fence, one, other, steal, url } from './setup.js'
import { FIXTURES, rowOf, WAYS, WAYS_ACROSS_TRANSACTIONS, WAYS_WITH_STREAMS } from './ways.js'

const pooler = process.env['PGBOUNCER_URL'] ?? assert.fail('PGBOUNCER_URL is not set')
const all = { ...WAYS, ...WAYS_WITH_STREAMS, ...WAYS_ACROSS_TRANSACTIONS }

// This pooler does not keep prepared statements.
const unnamed = Object.fromEntries(Object.entries(all).filter(([way]) => way !== 'a named statement'))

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
    before(async () => {
      await other.query(FIXTURES)
      libraries = await connect(url, pool)
    })
    after(() => libraries.end())

    for (const [way, write] of Object.entries(ways)) {
      test(way, async () => {
        const library = (['TypeORM', 'Sequelize'] as const).find((library) => way.startsWith(library))
        const locks = libraries.clients[library ?? 'pool']
        const pay = (table: Table, id: number) => write(rowOf(libraries, table, id))
        /** Has the pool's only connection used by code without a lock, so that the write waits for it. */
        const occupy = () => libraries.pool.query('select pg_sleep(0.01)')
        const [lock, lost] = [fence(), fence()]
        await other.query('update invoice set paid = false')

        await pay('invoice', 1)
        const [held, stale] = [await locks.lock(lock), await locks.lock(lost)]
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

        if (url === pooler && way in WAYS_ACROSS_TRANSACTIONS) return
        await locks.lock('billed', async ({ token }) => {
          await other.query(`select fencegate.enter('billed', '${token}'); update billed set paid = false`)
          await pay('billed', 1)
        })
        await assert.rejects(async () => pay('billed', 2), 'no token stays on the connection')
        assert.deepEqual(await paid('billed'), [1])
      })
    }
  })
}
