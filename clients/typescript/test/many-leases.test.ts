/** A client with many leases, and a lock of many fences. */
import assert from 'node:assert/strict'
import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import { readFileSync } from 'node:fs'
import type { Socket } from 'node:net'
import { after, test } from 'node:test'
import { Client, LeaseLost, type Lease } from 'fencegate'
import pg from 'pg'
import { startProxy } from './proxy.js'
import { startServers } from './servers.js'
import { fence, isPaid, one, other, startProgram, steal, until, url } from './setup.js'

const servers = await startServers('etcd', '--secure')
const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close(), servers.stop()]))

const PAY = 'update invoice set paid = true where id = 1'
const namesOf = (prefix: string, length: number) => Array.from({ length }, (_, n) => `${prefix}:${n}`)
const countHeld = (prefix: string) =>
  one<number>('select count(*)::int from fencegate.fences where starts_with(name, $1) and held', [prefix])
/** Returns how many transactions have released these fences. */
const countReleases = (prefix: string) =>
  one<number>(
    'select count(distinct xmin::text)::int from fencegate.current_token where starts_with(name, $1)',
    [prefix],
  )
const renew = (lease: Lease) => (lease as unknown as { renew(): Promise<boolean> }).renew()

test('after the death of a gateway, renewals make one handshake at a time', async (t) => {
  const first = await startProxy(t, servers.GATEWAY_URL)
  const second = await startProxy(t, servers.OTHER_GATEWAY_URL)
  const locks = new Client(undefined, {
    gateway: [first.url, second.url],
    apiKey: servers.GATEWAY_API_KEY,
    tls: { ca: readFileSync(servers.GATEWAY_CA) },
  })
  t.after(() => locks.close())
  const leases = await Promise.all(namesOf(fence(), 70).map((name) => locks.lock(name, { ttl: 600_000 })))
  first.cut(true)
  assert.equal(await renew(leases[0] as Lease), false)

  second.delay(50)
  let handshakes = 0
  let most = 0
  let connections = 0
  const count = (message: unknown) => {
    const { request } = message as { request: { socket: Socket } }
    if (!request.socket.connecting) return
    connections++
    most = Math.max(most, ++handshakes)
    request.socket.prependOnceListener('secureConnect', () => handshakes--)
  }
  subscribe('http.client.request.start', count)
  const renewed = await Promise.all(leases.map(renew))
  unsubscribe('http.client.request.start', count)
  assert.deepEqual([renewed.includes(false), most, connections > 1], [false, 1, true])
  second.delay(0)
  await Promise.all(leases.map((lease) => lease.release()))
})

test('renewals that wait for a handshake fail together if it hangs', async (t) => {
  const proxy = await startProxy(t, servers.GATEWAY_URL)
  const tls = { ca: readFileSync(servers.GATEWAY_CA) }
  const locks = new Client(undefined, { gateway: proxy.url, apiKey: servers.GATEWAY_API_KEY, tls })
  t.after(() => locks.close())
  const leases = await Promise.all(namesOf(fence(), 70).map((name) => locks.lock(name, { ttl: 8000 })))
  proxy.swallowAll()
  // One after the other, they would take more than two minutes.
  let renewed: boolean[] | undefined
  void Promise.all(leases.map(renew)).then((results) => (renewed = results))
  await until(() => renewed)
  assert.equal(renewed?.includes(true), false)
})

test('a write sends one statement for all fences of a lock, and any stale fence refuses it', async (t) => {
  await other.query('update invoice set paid = false')
  const names = namesOf(fence(), 20)
  const connection = await pool.connect()
  t.after(() => connection.release())
  const parse = t.mock.method((connection as unknown as pg.Client).connection, 'parse')
  const work = async () => {
    await connection.query('select $1::int', [1])
    const enters = parse.mock.calls.filter((call) => call.arguments[0].text.includes('fencegate.enter'))
    assert.equal(enters.length, 1)
    await steal(names[13] as string)
    await assert.rejects(connection.query(PAY), LeaseLost)
    await connection.query('table invoice')
    await assert.rejects(connection.query(`with paid as (${PAY}) select`), LeaseLost)
  }
  // The end of a lost lock would hide a failed assertion.
  let failure: unknown
  await assert.rejects(
    locks.lock(names, () => work().catch((error: unknown) => (failure = error))),
    LeaseLost,
  )
  assert.deepEqual([failure, await isPaid(1)], [undefined, false])
})

test('a lock of many fences is released in batches, also beside an open write', async (t) => {
  const prefix = fence()
  const names = namesOf(prefix, 250)
  const tokens = await locks.lock(names, (lease) => pool.query(PAY).then(() => lease.tokens))
  assert.deepEqual(Object.keys(tokens), names)
  assert.deepEqual([await countHeld(prefix), await countReleases(prefix)], [0, 3])

  const writer = new pg.Client({ connectionString: url })
  await writer.connect()
  t.after(() => writer.end())
  await writer.query('begin')
  const forgetful = locks.lock(names, (lease) => lease.enter(writer).then(() => writer.query(PAY)))
  await assert.rejects(forgetful, /a transaction was still open/)
  assert.equal(await countHeld(prefix), 0)
})

for (const ending of ['', 'process.exit(0)']) {
  test(`an exit releases 350 leases: ${ending || 'nothing is left to do'}`, async (t) => {
    const prefix = fence()
    const source = `const names = ${JSON.stringify(namesOf(prefix, 350))}
      await Promise.all(names.map((name) => locks.lock(name, { ttl: 600_000, guard: false })))
      ${ending}`
    const program = startProgram(t, source)
    assert.deepEqual([await program.exit, program.output], [0, ''])
    await until(async () => (await countHeld(prefix)) === 0)
    assert.equal(await countReleases(prefix), 4)
  })
}

test('an exit warns of the leases that it could not release', async (t) => {
  const proxy = await startProxy(t, url)
  const source = `for (const name of ${JSON.stringify(namesOf(fence(), 3))})
      await locks.lock(name, { ttl: 600_000, guard: false })
    console.log('held')
    for await (const _ of process.stdin);`
  const program = startProgram(t, source, { DATABASE_URL: proxy.url })
  await until(() => program.output)
  proxy.cut(true)
  program.process.stdin.end()
  assert.equal(await program.exit, 0)
  assert.match(program.output, /could not release 3 leases at the exit/)
})
