/** A role with fewer connections than the client would open. clients/behaviour has the shared cases. */
import assert from 'node:assert/strict'
import { test, type TestContext } from 'node:test'
import { Client } from 'fencegate'
import pg from 'pg'
import { fence, hasOutlastedTtl, isHeld, one, other, until, url } from './setup.js'

async function clientWithLimit(t: TestContext, limit: number): Promise<Client> {
  const role = fence()
  await other.query(`create role "${role}" login connection limit ${limit} in role pg_read_all_data`)
  await other.query(`grant pg_write_all_data to "${role}"`)
  const locks = new Client(new pg.Pool({ connectionString: url.replace('postgres@', `${role}@`) }))
  t.after(() => locks.close())
  return locks
}

test('a burst of locks shares the only connection', async (t) => {
  const locks = await clientWithLimit(t, 1)
  await locks.lock(fence(), () => undefined)
  const names = Array.from({ length: 20 }, fence)
  assert.deepEqual(await Promise.all(names.map((name) => locks.lock(name, () => name))), names)
  assert.equal(await one('select bool_or(held) from fencegate.fences where name = any ($1)', [names]), false)
})

test('a waiter does not take the only connection from a holder, to listen on it', async (t) => {
  const locks = await clientWithLimit(t, 1)
  const [held, wanted] = [fence(), fence()]
  const token = await one("select fencegate.acquire($1, '1 h')", [wanted])
  const lease = await locks.lock(held, { ttl: 4000, guard: false })
  const waiter = locks.lock(wanted, () => 'granted')
  await until(async () => (await hasOutlastedTtl(held)) || !(await isHeld(held)))
  assert.equal(await isHeld(held), true)
  await one('select fencegate.release($1, $2)', [wanted, token])
  assert.equal(await waiter, 'granted')
  assert.equal(await lease.release(), true)
})

test('a client without any connection reports the limit', async (t) => {
  const locks = await clientWithLimit(t, 0)
  const attempts = [fence(), fence(), fence()].map((name) => locks.lock(name, { wait: 0, guard: false }))
  await Promise.all(attempts.map((attempt) => assert.rejects(attempt, { code: '53300' })))
})
