/** Arguments that only plain JavaScript can pass. */
import assert from 'node:assert/strict'
import { after, test } from 'node:test'
import { Client, LeaseLost } from 'fencegate'
import knex from 'knex'
import pg from 'pg'
import { fence, isPaid, one, other, url } from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([locks.close(), pool.end()]))

const confirmed = { renew: () => true }
const pay = (id: number) => pool.query('update invoice set paid = true where id = $1', [id])

for (const number of [process.pid, BigInt(process.pid)]) {
  test(`take uses the text of a ${typeof number} as the name`, async () => {
    await other.query('update invoice set paid = false')
    const taken = locks.take(number as never, confirmed, async () => {
      await pay(1)
      await one('select fencegate.take($1)', [String(number)])
      await pay(2)
    })
    await assert.rejects(taken, LeaseLost)
    assert.deepEqual([await isPaid(1), await isPaid(2)], [true, false])
  })
}

test('take rejects an array before it takes anything', async () => {
  const name = fence()
  const names = [name, 'b'] as never
  for (const call of [locks.take(names, confirmed, () => pay(1)), locks.take(names, confirmed)])
    await assert.rejects(call, /^TypeError: .* must not be an array/)
  assert.equal(await one('select count(*)::int from fencegate.fences where strpos(name, $1) > 0', [name]), 0)
})

test('an option in another spelling is an error', async () => {
  assert.throws(
    () => new Client(pool, { require_lease: true } as never),
    /^TypeError: .* write "requireLease"/,
  )
  const job = locks.onceFor(fence(), '2026-01-01', { exactly_once: true } as never, () => assert.fail())
  await assert.rejects(job, /^TypeError: .* write "exactlyOnce"/)
})

test('options may come from a larger object, which may also have another spelling', async () => {
  const settings = { cron: '0 3 * * *', max_hold: 60_000 }
  const options = { ...settings, maxHold: settings.max_hold }
  assert.equal(await locks.lock(fence(), options, () => 7), 7)
})

test('the other calls reject a number as the name', async () => {
  const name = 7 as never
  const calls = [
    locks.lock(name, () => pay(1)),
    locks.once(name, 1000, () => pay(1)),
    locks.onceFor(name, 0, () => pay(1)),
    locks.lead(name, () => pay(1)),
    locks.adopt(name, `1-${'0'.repeat(32)}`, () => pay(1)),
    locks.holder(name),
  ]
  await Promise.all(calls.map((call) => assert.rejects(call, TypeError)))
})

test('the error for Knex says that a new pool would not guard its writes', () => {
  assert.throws(() => new Client(knex({ client: 'pg' }) as never), /same pool.*lease\.enter/)
})
