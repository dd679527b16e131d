/** A pooler's fatal error in place of the response to a commit. */
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { test } from 'node:test'
import { Client, LeaseLost, OutcomeUnknown } from 'fencegate'
import pg from 'pg'
import postgres from 'postgres'
import { startProxy } from './proxy.js'
import { fence, isHeld, isPaid, other, steal, url } from './setup.js'

const PAY = 'update invoice set paid = true where id = 7'

async function inTransaction(pool: pg.Pool, beforeCommit?: () => unknown): Promise<void> {
  const client = await pool.connect()
  try {
    await client.query('begin')
    await client.query(PAY)
    await beforeCommit?.()
    await client.query('commit')
  } catch (error) {
    await client.query('rollback')
    throw error
  } finally {
    client.release()
  }
}

const COMMITS: [title: string, response: string, pay: (pool: pg.Pool) => Promise<unknown>][] = [
  ['a statement', 'UPDATE 1', (pool) => pool.query(PAY)],
  ['several statements', 'COMMIT', (pool) => pool.query(`select 1; ${PAY}`)],
  ['a script', 'COMMIT', (pool) => pool.query(`begin; ${PAY}; commit`)],
  ['a transaction', 'COMMIT', inTransaction],
]

for (const [title, response, pay] of COMMITS) {
  test(`${title} whose commit gets no response is not reported as refused`, async (t) => {
    const [name, proxy] = [fence(), await startProxy(t, url)]
    const pool = new pg.Pool({ connectionString: proxy.url })
    const locks = new Client(pool)
    await other.query('update invoice set paid = false')
    proxy.failResponse(response, () => steal(name))
    const paying = locks.lock(name, () => pay(pool))
    await assert.rejects(paying, (error) => !(error instanceof LeaseLost) && error instanceof OutcomeUnknown)
    assert.equal(await isPaid(7), true)
    await Promise.all([pool.end(), locks.close()])
  })
}

test('a commit after a pause in which the session was terminated is refused', async () => {
  const [name, pool] = [fence(), new pg.Pool({ connectionString: url })]
  const locks = new Client(pool)
  await other.query('update invoice set paid = false')
  // It blocks the event loop, so the driver sends the commit before it reads the server's error.
  const pause = () => execFileSync('psql', ['-Xc', `select fencegate.force_release('${name}')`, url])
  const paying = locks.lock(name, () => inTransaction(pool, pause))
  await assert.rejects(paying, (error) => !(error instanceof OutcomeUnknown) && error instanceof LeaseLost)
  assert.equal(await isPaid(7), false)
  await Promise.all([pool.end(), locks.close()])
})

test('a loss does not hide a commit that no guard has seen', async (t) => {
  const [name, proxy] = [fence(), await startProxy(t, url)]
  const [own, sql] = [postgres(url), postgres(proxy.url)]
  proxy.failResponse('COMMIT', () => steal(name))
  const paying = new Client(own).lock(name, (lease) => sql.begin((transaction) => lease.enter(transaction)))
  await assert.rejects(paying, OutcomeUnknown)
  await assert.rejects(paying, /acquire a new lease and read the data under it/)
  await Promise.all([own.end(), sql.end({ timeout: 0 })])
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
