/** A pooler's fatal error in place of the response to a commit. */
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { Client } from 'fencegate'
import pg from 'pg'
import postgres from 'postgres'
import { startProxy } from './proxy.js'
import { fence, isHeld, isPaid, other, steal, url } from './setup.js'

test('a loss does not hide a commit without an answer', async (t) => {
  const [name, proxy] = [fence(), await startProxy(t, url)]
  const pool = new pg.Pool({ connectionString: proxy.url })
  const locks = new Client(pool)
  await other.query('update invoice set paid = false')
  proxy.failResponse('UPDATE 1', () => steal(name))
  const paying = locks.lock(name, () => pool.query('update invoice set paid = true where id = $1', [7]))
  await assert.rejects(paying, /^LeaseLost: .*may have succeeded/)
  assert.equal(await isPaid(7), true)
  await Promise.all([pool.end(), locks.close()])
})

test('postgres.js repeats the release', async (t) => {
  const [name, proxy] = [fence(), await startProxy(t, url)]
  const sql = postgres(proxy.url)
  const lease = await new Client(sql).lock(name)
  const fault = t.mock.fn(() => Promise.resolve())
  proxy.failResponse('SELECT 1', fault)
  assert.equal(await lease.release(), true)
  assert.deepEqual([fault.mock.callCount(), await isHeld(name)], [1, false])
  await sql.end({ timeout: 0 })
})
