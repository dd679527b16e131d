/** A transaction that is still open at the end of its lock. */
import assert from 'node:assert/strict'
import { after, beforeEach, test } from 'node:test'
import { Client, LeaseLost } from 'fencegate'
import pg from 'pg'
import { fence, isHeld, isPaid, other, startProgram, steal, until, url } from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close()]))
beforeEach(() => other.query('update invoice set paid = false'))

const PAY = 'update invoice set paid = true where id = 1'

async function begin(): Promise<pg.PoolClient> {
  const client = await pool.connect()
  await client.query('begin')
  return client
}

test('one that has only read goes on, and its end releases the lock', async () => {
  const [name, client] = [fence(), await begin()]
  await locks.lock(name, { ttl: 600_000 }, async () => {
    await client.query('select 1')
    await client.query('savepoint a')
  })
  assert.equal(await isHeld(name), true)
  await client.query('rollback to a')
  await client.query(PAY)
  await client.query('commit').finally(() => client.release())
  await until(async () => !(await isHeld(name)))
  assert.equal(await isPaid(1), true)
})

test('one that has only read keeps the next holder waiting for the ttl at most', async () => {
  const [name, client] = [fence(), await begin()]
  await locks.lock(name, { ttl: 3000 }, () => client.query('select 1'))
  await locks.lock(name, { wait: 60_000 }, () => undefined)
  await assert.rejects(client.query(PAY)).finally(() => client.release(true))
})

test('a program that ends right after the commit leaves no lock', async (t) => {
  for (const ending of ['', 'process.exit(0)', 'await locks.close()']) {
    const name = fence()
    const source = `
      const client = await pool.connect()
      await locks.lock('${name}', { ttl: 600_000 }, () => client.query('begin; select 1'))
      await client.query('commit')
      client.release()
      ${ending}`
    const program = startProgram(t, source)
    assert.deepEqual([await program.exit, program.output], [0, ''])
    await until(async () => !(await isHeld(name)))
  }
})

test('one that has written is rolled back, and the lock throws', async () => {
  const [name, client] = [fence(), await begin()]
  await assert.rejects(
    locks.lock(name, () => client.query(PAY)),
    /a transaction was still open/,
  )
  await assert.rejects(client.query('commit')).finally(() => client.release(true))
  assert.deepEqual([await isPaid(1), await isHeld(name)], [false, false])
})

test('one that has failed is no error of the lock', async () => {
  const [name, client] = [fence(), await begin()]
  await locks.lock(name, async () => {
    await client.query(PAY)
    await assert.rejects(client.query('select 1 / 0'))
  })
  assert.equal(await isHeld(name), false)
  await client.query('rollback').finally(() => client.release())
})

test('one that has failed leaves a scheduled time due, unless the job rolls it back', async () => {
  const [name, client] = [fence(), await begin()]
  const run = (end: () => unknown) =>
    locks.onceFor(name, '2026-01-01', async () => {
      await client.query(PAY)
      await client.query('select 1 / 0').catch(end)
    })
  try {
    await assert.rejects(
      run(() => undefined),
      /a transaction was still open/,
    )
    await client.query('rollback and chain')
    assert.equal((await run(() => client.query('rollback'))).ran, true)
  } finally {
    client.release(true)
  }
})

test('one whose snapshot is older than the lock does not lose the lock', async () => {
  const client = await pool.connect()
  await client.query('begin isolation level repeatable read, read only; select 1')
  await locks.lock(fence(), async () => {
    await assert.rejects(client.query('select 1'), /older than the lease/).finally(() => client.release(true))
    await pool.query(PAY)
  })
  assert.equal(await isPaid(1), true)
})

test('one that gave the fence up with a savepoint does not hide a loss', async () => {
  const [name, client] = [fence(), await begin()]
  const late = locks.lock(name, async () => {
    for (const text of ['savepoint a', 'select 1', 'rollback to a']) await client.query(text)
    await steal(name)
  })
  await assert.rejects(late, LeaseLost)
  await client.query('commit').finally(() => client.release())
})

test('one whose connection has broken is an error, unless the program has given it up', async () => {
  const breakAndThen = async (end: (client: pg.PoolClient, name: string) => unknown) => {
    const client = await begin()
    await locks.lock(fence(), async ({ name }) => {
      const hasEnded = new Promise((resolve) => client.once('end', resolve))
      const { rows } = await client.query<{ pid: number }>(`${PAY} returning pg_backend_pid() pid`)
      await other.query('select pg_terminate_backend($1)', [rows[0]?.pid])
      await hasEnded
      await end(client, name)
    })
  }
  await assert.rejects(
    breakAndThen((client) => client.release()),
    /a transaction was still open/,
  )
  await assert.rejects(
    breakAndThen((client, name) => steal(name).then(() => client.release())),
    LeaseLost,
  )
  await breakAndThen((client) => client.query('rollback').catch(() => client.release()))
  await breakAndThen((client) => client.release(true))
  assert.equal(await isPaid(1), false)
})
