/** Tokens that come from elsewhere: another lock, another service, or `fencegate run`. */
import assert from 'node:assert/strict'
import { exec } from 'node:child_process'
import { once } from 'node:events'
import type { AddressInfo } from 'node:net'
import { after, test } from 'node:test'
import { promisify } from 'node:util'
import express from 'express'
import { Client, LeaseLost, LockHeld } from 'fencegate'
import pg from 'pg'
import { fence, isHeld, one, other, steal, url } from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
const holders = new Client(new pg.Pool({ connectionString: url }))
after(() => Promise.all([pool.end(), locks.close(), holders.close()]))

const pay = (id: unknown) => pool.query('update invoice set paid = true where id = $1', [id])
const paid = () => one('select array(select id from invoice where paid order by id)')

test('take gives the token the number of the other lock, and refuses an older one', async () => {
  await other.query('update invoice set paid = false')
  const name = fence()
  const first = await locks.take(name, { number: 40, guard: false })
  await using second = await locks.take(name, { number: 2n ** 60n, renew: () => undefined, guard: false })
  assert.deepEqual(
    [first, second].map(({ token }) => token.split('-')[0]),
    ['40', String(2n ** 60n)],
  )
  await assert.rejects(locks.take(name, { number: 41, guard: false }), LeaseLost)
  await assert.rejects(first.wrap(pay)(1), LeaseLost)
  await second.wrap(pay)(2)
  assert.deepEqual(await paid(), [2])
  for (const number of [0, -1, 1.5, 2 ** 60, '7;'])
    await assert.rejects(locks.take(name, { number, guard: false }), RangeError)
  await assert.rejects(locks.take(name, { guard: false }), /renew or number/)
})

test('take gives no token if renew returns false, 0 or null, or has not run', async () => {
  await other.query('update invoice set paid = false')
  const name = fence()
  for (const result of [undefined, 'OK', 1, true])
    await locks.take(name, { renew: () => result }, () => pay(1))
  await using successor = await locks.take(name, { renew: () => true, guard: false })
  for (const renew of [() => false, () => Promise.resolve(false)])
    await assert.rejects(
      locks.take(name, { renew }, () => pay(2)),
      LeaseLost,
    )
  for (const result of [0, 0n, null])
    await assert.rejects(
      locks.take(name, { renew: () => result }, () => pay(2)),
      new RegExp(`LeaseLost.*returned ${result}.*return true`),
    )
  await assert.rejects(
    locks.take(name, { *renew() {} }, () => pay(2)),
    TypeError,
  )
  await successor.wrap(pay)(3)
  assert.deepEqual(await paid(), [1, 3])
})

test('a taken lease is lost if renew returns 0 later', async () => {
  const results = [1, 0]
  await using lease = await locks.take(fence(), { renew: () => results.shift(), guard: false })
  // A broken connection makes the client call `renew`.
  await assert.rejects(lease.wrap(() => pool.query('select pg_terminate_backend(pg_backend_pid())'))())
  assert.ok(lease.signal.reason instanceof LeaseLost)
})

test('adopt guards with the token of several locks, and releases none', async () => {
  await other.query('update invoice set paid = false')
  const [a, b] = [`a${fence()}`, `b${fence()}`]
  await using lease = await holders.lock([b, a], { guard: false })
  assert.deepEqual(lease.headers, { 'Fencing-Token': `${lease.tokens[b]} ${lease.tokens[a]}` })
  await locks.adopt(a, `${lease.token}\n`, () => pay(1))
  await locks.adopt([a, b], lease.token, () => pay(2))
  assert.equal(await isHeld(a), true)
  await steal(a)
  await locks.adopt(b, lease.token, () => pay(3))
  await assert.rejects(
    locks.adopt(a, lease.token, () => pay(4)),
    LeaseLost,
  )
  await assert.rejects(
    locks.adopt(fence(), lease.token, () => pay(5)),
    LeaseLost,
  )
  for (const token of ['', '7', undefined])
    await assert.rejects(
      locks.adopt(b, token as string, () => pay(6)),
      TypeError,
    )
  assert.deepEqual(await paid(), [1, 2, 3])
})

test('a lock adopts the lease of `fencegate run`, one call at a time', async (t) => {
  await other.query('update invoice set paid = false')
  const [outer, slot] = [
    await holders.lock(fence(), { guard: false }),
    await holders.lock(fence(), { limit: 2, guard: false }),
  ]
  const foreign = fence()
  process.env['FENCEGATE_LEASES'] =
    `${foreign}/${outer.token}/${outer.name}/${outer.token}/${slot.name}/${slot.token}`
  t.after(() => delete process.env['FENCEGATE_LEASES'])
  const order: number[] = []
  const work = async () => order.push(1) && (await pool.query('select 1')) && order.push(2)
  await Promise.all([locks.lock(outer.name, work), locks.lock(outer.name, work)])
  assert.deepEqual(order, [1, 2, 1, 2])
  assert.equal(
    await locks.lock(slot.name.replace(/\.slot-1$/, ''), { limit: 2 }, ({ token }) => token),
    slot.token,
  )
  await locks.lock([outer.name, foreign], { wait: 0 }, async ({ tokens }) => {
    assert.deepEqual([tokens[outer.name] === outer.token, tokens[foreign] === outer.token], [true, false])
    await assert.rejects(locks.lock(outer.name, { wait: 0, guard: false }), LockHeld)
    await pay(1)
  })
  assert.deepEqual([await isHeld(outer.name), await isHeld(foreign)], [true, false])
  await assert.rejects(
    locks.lock(outer.name, () => steal(outer.name).then(() => pay(2))),
    LeaseLost,
  )
  assert.deepEqual(await paid(), [1])
})

test('a route of Express with a transaction stores a row for each 200', async (t) => {
  await other.query('update invoice set paid = false')
  const prefix = fence()
  const fenceOf = (request: express.Request) => `${prefix}:${String(request.params['id'])}`
  const handler = async (request: express.Request, response: express.Response) => {
    const client = await pool.connect()
    try {
      await client.query('begin')
      if ('before' in request.query) await steal(fenceOf(request))
      await client.query('update invoice set paid = true where id = $1', [request.params['id']])
      if ('after' in request.query) await steal(fenceOf(request))
      await client.query('commit')
    } catch (error) {
      await client.query('rollback')
      throw error
    } finally {
      client.release()
    }
    response.json({})
  }
  const app = express().set('env', 'test').post('/:id', locks.route(fenceOf, handler))
  const server = app.listen(0, '127.0.0.1')
  t.after(() => server.close())
  await once(server, 'listening')
  const { port } = server.address() as AddressInfo
  const statuses = []
  for (const path of ['1', '2?before', '3?after']) {
    const lease = await holders.lock(`${prefix}:${parseInt(path)}`, { guard: false })
    const response = await fetch(`http://127.0.0.1:${port}/${path}`, {
      method: 'POST',
      headers: lease.headers,
    })
    await lease.release()
    statuses.push(response.status)
  }
  assert.deepEqual([statuses, await paid()], [[200, 412, 412], [1]])
})

test('a route of Express answers as the gateway does', async (t) => {
  await other.query('update invoice set paid = false')
  const prefix = fence()
  const calls: unknown[] = []
  const app = express().set('env', 'test')
  const fenceOf = (request: express.Request) => `${prefix}:${String(request.params['id'])}`
  const handler = async (request: express.Request, response: express.Response) => {
    calls.push(request.params['id'])
    if ('slow' in request.query) await steal(fenceOf(request))
    await pay(request.params['id'])
    response.json({})
  }
  const server = app.post('/pay/:id', locks.route(fenceOf, handler)).listen(0, '127.0.0.1')
  t.after(() => server.close())
  await once(server, 'listening')
  const post = async (path: string, headers: HeadersInit = {}) => {
    const { port } = server.address() as AddressInfo
    const response = await fetch(`http://127.0.0.1:${port}/pay/${path}`, { method: 'POST', headers })
    const text = await response.text()
    assert.doesNotMatch(text, /[0-9a-f]{32}/)
    return [response.status, /urn:fencegate:problem:([\w-]+)/.exec(text)?.[1]].join(' ').trim()
  }
  const lease = await holders.lock(
    [1, 2, 3, 'x'].map((id) => `${prefix}:${id}`),
    { guard: false },
  )
  assert.equal(await post('1', lease.headers), '200')
  assert.equal(await post('x', lease.headers), '500')
  assert.equal(await post('2'), '428 token-required')
  for (const token of ['', '7', `${lease.token}x`, `${'9'.repeat(19)}-${'a'.repeat(32)}`]) {
    assert.equal(await post('2', { 'Fencing-Token': token }), '400 token-malformed')
  }
  assert.equal(await post('2', { ...lease.headers, 'X-Fencing-Token': '7' }), '400 token-malformed')
  for (const id of ['a%2Fb', '%00']) assert.equal(await post(id, lease.headers), '400 name-malformed')
  assert.equal(await post('4', lease.headers), '412 token-stale')
  assert.equal(await post('2?slow', lease.headers), '412 token-stale')
  assert.equal(await post('2', lease.headers), '412 token-stale')
  assert.deepEqual([await paid(), calls], [[1], ['1', 'x', '2']])

  const token = await one<string>("select fencegate.acquire($1, '10 min')", [`${prefix}:5`])
  await promisify(exec)(process.env['RESTART_POSTGRES'] ?? assert.fail())
  assert.equal(await post('5', { 'Fencing-Token': token }), '409 token-not-renewed')
  const { rows } = await pool.query('select fencegate.renew($1, $2), paid from invoice where id = 5', [
    `${prefix}:5`,
    token,
  ])
  assert.deepEqual(rows, [{ renew: true, paid: false }])
  assert.equal(await post('5', { 'Fencing-Token': token }), '200')
})
