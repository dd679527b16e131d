/** `lock` without a function, and the end of its `await using` block. */
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { Client } from 'fencegate'
import pg from 'pg'
import postgres from 'postgres'
import { startProxy } from './proxy.js'
import { fence, isHeld, isPaid, other, until, url, warningsOf } from './setup.js'

const PAY = 'update invoice set paid = true where id = 1'

test('lock without a function needs a confirmation if it leaves a pool unguarded', async (t) => {
  const [pool, sql, name] = [new pg.Pool({ connectionString: url }), postgres(url), fence()]
  const [locks, withoutPool] = [new Client(pool), new Client(sql)]
  t.after(() => Promise.all([locks.close(), withoutPool.close(), pool.end()]).then(() => sql.end()))
  for (const options of [undefined, { ttl: 600_000 }])
    await assert.rejects(locks.lock(name, options), /^TypeError: .* guards no writes.*guard: false/)
  assert.equal(await isHeld(name), false)
  assert.equal(await (await withoutPool.lock(name)).release(), true)
  const strict = new Client(pool, { requireLease: true })
  t.after(() => strict.close())
  assert.equal(await (await strict.lock(name)).release(), true)
})

test('take and adopt without work throw, unless their caller guards the writes', async (t) => {
  const [pool, strictPool] = [new pg.Pool({ connectionString: url }), new pg.Pool({ connectionString: url })]
  const [locks, strict] = [new Client(pool), new Client(strictPool, { requireLease: true })]
  t.after(() => Promise.all([locks.close(), strict.close(), pool.end(), strictPool.end()]))
  const name = fence()
  await assert.rejects(locks.take(name, { number: 1 }), /^TypeError: take .* guards no writes.*guard: false/)
  assert.equal(await isHeld(name), false)
  const { token } = await locks.take(name, { number: 1, guard: false })
  for (const options of [undefined, {}])
    await assert.rejects(locks.adopt(name, token, options), /^TypeError: adopt .* guards no writes/)
  assert.equal((await locks.adopt(name, token, { guard: false })).token, token)
  assert.equal((await strict.adopt(name, token)).token, token)
  assert.equal(await (await strict.take(name, { number: 2 })).release(), true)
})

test('an outage of the release after committed work is only a warning', async (t) => {
  await other.query('update invoice set paid = false')
  const [proxy, warnings, name] = [await startProxy(t, url), warningsOf(t), fence()]
  const pool = new pg.Pool({ connectionString: proxy.url })
  const locks = new Client(pool)
  t.after(() => Promise.all([locks.close(), pool.end()]))
  {
    await using lease = await locks.lock(name, { ttl: 600_000, guard: false })
    await lease.wrap(() => pool.query(PAY))()
    proxy.cut(true)
  }
  assert.equal(await isPaid(1), true)
  await until(() => warnings.some((warning) => warning.includes('could not release')))
  proxy.cut(false)
  await until(async () => !(await isHeld(name)))
})

test('a write that is left open is an error', async (t) => {
  await other.query('update invoice set paid = false')
  const pool = new pg.Pool({ connectionString: url })
  const locks = new Client(pool)
  t.after(() => Promise.all([locks.close(), pool.end()]))
  const connection = await pool.connect()
  await assert.rejects(async () => {
    await using lease = await locks.lock(fence(), { guard: false })
    await connection.query('begin')
    await lease.wrap(() => connection.query(PAY))()
  }, /still open/)
  connection.release(true)
  assert.equal(await isPaid(1), false)
})
