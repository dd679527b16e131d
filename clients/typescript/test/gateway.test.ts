/** Leases from two gateways with an API key and TLS, on etcd and on ZooKeeper. */
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { after, before, describe, test } from 'node:test'
import { inspect } from 'node:util'
import { Client, LeaseLost, LockHeld, type ClientOptions } from 'fencegate'
import pg from 'pg'
import { startProxy } from './proxy.js'
import { startServers } from './servers.js'
import { fence, until } from './setup.js'

for (const service of ['etcd', 'zookeeper']) {
  describe(service, () => {
    let servers: Awaited<ReturnType<typeof startServers>>
    let pool: pg.Pool
    let locks: Client
    let others: Client
    const options = (gateway: ClientOptions['gateway']): ClientOptions => ({
      gateway,
      apiKey: `${servers.GATEWAY_API_KEY}\n`,
      tls: { ca: readFileSync(servers.GATEWAY_CA) },
    })
    const fences = async (name: string) => {
      const text = 'select service, held from fencegate.fences where name = $1'
      return (await pool.query<{ service: string; held: boolean }>(text, [name])).rows
    }
    before(async () => {
      servers = await startServers(service, '--secure')
      pool = new pg.Pool({ connectionString: servers.DATABASE_URL })
      await pool.query('create table written (n int)')
      locks = new Client(pool, options(servers.GATEWAY_URL))
      others = new Client(undefined, options(servers.OTHER_GATEWAY_URL))
    })
    after(async () => {
      await Promise.all([pool.end(), locks.close(), others.close()])
      await servers.stop()
    })

    test('the gateway and the database show the same holder', async () => {
      const [name, label, direct] = [`ü ?#% ${fence()}`, "it's <b>", new Client(pool)]
      assert.equal(await others.holder(name), undefined)
      await locks.lock(name, { label, ttl: 50_000 }, async ({ token }) => {
        for (const holder of [await others.holder(name), await direct.holder(name)]) {
          assert.deepEqual(
            [holder?.label, holder?.number, holder?.lockService],
            [label, token.split('-')[0], service],
          )
          assert.ok(Math.abs(Date.now() - Number(holder?.grantedAt)) < 50_000)
        }
      })
      await until(async () => (await others.holder(name)) === undefined)
      await direct.close()
    })

    test('a holder that is cut off from its gateway is refused after a takeover', async (t) => {
      const proxy = await startProxy(t, servers.GATEWAY_URL)
      const name = `ü ?#% ${fence()}`
      const late = new Client(pool, options(proxy.url)).lock(name, { ttl: 3000 }, async (lease) => {
        await pool.query('insert into written values (1)')
        assert.deepEqual(await fences(name), [{ service, held: true }])
        await assert.rejects(others.lock(name, { wait: 0 }), LockHeld)
        proxy.cut(true)
        // The wait is longer than the ttl.
        await others.lock(name, { ttl: 2000 }, async ({ signal }) => {
          assert.deepEqual([signal.aborted, lease.signal.aborted], [false, true])
          await pool.query('insert into written values (2)')
        })
      })
      await assert.rejects(late, LeaseLost)
      assert.deepEqual((await pool.query('table written')).rows, [{ n: 1 }])
    })

    test('the second gateway renews and releases when the first is gone', async (t) => {
      const proxy = await startProxy(t, servers.GATEWAY_URL)
      const locks = new Client(pool, options([proxy.url, servers.OTHER_GATEWAY_URL]))
      const lease = await locks.lock(fence(), { ttl: 3000, guard: false })
      // Only a release frees this lock in time, even though ZooKeeper shortens the ttl.
      const lasting = await locks.lock(fence(), { ttl: 3_600_000, guard: false })
      proxy.cut(true)
      await assert.rejects(others.lock(lease.name, { wait: 4000 }), LockHeld)
      lease.signal.throwIfAborted()
      // Its own renewal is not due yet.
      assert.equal(await (lasting as unknown as { renew(): Promise<boolean> }).renew(), true)
      for (const held of [lease, lasting]) {
        assert.equal(await held.release(), true)
        await others.lock(held.name, { wait: 20_000 }, () => undefined)
      }
    })

    test('a gateway whose TLS handshake hangs is left before the request times out', async (t) => {
      const proxy = await startProxy(t, servers.GATEWAY_URL)
      proxy.swallowAll()
      const locks = new Client(pool, options([proxy.url, servers.OTHER_GATEWAY_URL]))
      assert.equal(await locks.lock(fence(), { signal: AbortSignal.timeout(25_000) }, () => 7), 7)
    })

    test('a gateway whose TLS handshake is only slow grants a lease', async (t) => {
      const proxy = await startProxy(t, servers.GATEWAY_URL)
      proxy.delay(5500)
      const lease = await new Client(pool, options(proxy.url)).lock(fence(), { ttl: 120_000, guard: false })
      proxy.delay(0)
      assert.equal(await lease.release(), true)
    })

    test('a gateway that takes a third of the ttl for each request grants a lease', async (t) => {
      const proxy = await startProxy(t, servers.GATEWAY_URL)
      // Once for the handshake, and once for the response.
      proxy.delay(700)
      const lease = await new Client(pool, options(proxy.url)).lock(fence(), { ttl: 4000, guard: false })
      proxy.delay(0)
      assert.equal(await lease.release(), true)
    })

    test('several locks are kept while one is awaited, and given back after a failure', async () => {
      const [a, b] = [`a${fence()}`, `b${fence()}`]
      const lease = await others.lock(b)
      await assert.rejects(locks.lock([b, a], { wait: 100, guard: false }), LockHeld)
      await others.lock(a, { wait: 10_000 }, () => undefined)
      const both = locks.lock([b, a], { ttl: 2000 }, ({ tokens }) => Object.keys(tokens))
      await until(async () => (await fences(a))[0]?.held)
      await assert.rejects(others.lock(a, { wait: 3000 }), LockHeld)
      await lease.release()
      assert.deepEqual(await both, [b, a])
    })

    test('a waiter that gives up leaves no lease behind', async () => {
      const name = fence()
      for (const delay of [0, 2, 5, 10, 20]) {
        const signal = AbortSignal.timeout(delay)
        await locks
          .lock(name, { signal, ttl: 60_000 }, () => undefined)
          .catch((error) => assert.equal(error, signal.reason))
        await others.lock(name, { wait: 20_000 }, () => undefined)
      }
    })

    test('once, limit, and a release after a loss', async () => {
      const name = fence()
      assert.deepEqual(await locks.once(name, 60_000, () => 7), { ran: true, value: 7 })
      assert.deepEqual(await others.once(name, 60_000, () => 8), { ran: false, reason: 'done' })
      const [first, second] = [
        await locks.lock(name, { limit: 2, guard: false }),
        await others.lock(name, { limit: 2 }),
      ]
      await assert.rejects(locks.lock(name, { limit: 2, wait: 0, guard: false }), LockHeld)
      const third = locks.lock(name, { limit: 2 }, (lease) => lease.name)
      await second.release()
      assert.equal(await third, second.name)
      await pool.query('select fencegate.force_release($1), fencegate.take($1)', [first.name])
      assert.equal(await first.release(), false)
    })

    test('a release waits for a transaction that reads, and reports one that it rolls back', async () => {
      const [reader, writer] = [await pool.connect(), await pool.connect()]
      const name = fence()
      await locks.lock(name, () => reader.query('begin; table written'))
      await reader.query('commit').finally(() => reader.release())
      const forgetful = locks.lock(name, { wait: 20_000 }, () =>
        writer.query('begin; insert into written values (7)'),
      )
      await assert.rejects(forgetful, /a transaction was still open/).finally(() => writer.release(true))
      assert.equal((await pool.query('select from written where n = 7')).rowCount, 0)
    })

    test('a release reports an open write that only enter guards, and nothing else', async () => {
      await pool.query('create table entered (id int)')
      const run = async (text: string) => {
        const client = new pg.Client({ connectionString: servers.DATABASE_URL })
        await client.connect()
        await client.query('begin')
        const work = locks.lock(fence(), (lease) => lease.enter(client).then(() => client.query(text)))
        await work.finally(() => client.end())
      }
      await run('insert into entered values (1); commit')
      await run('insert into entered values (2); rollback')
      await run('table entered')
      await assert.rejects(run('insert into entered values (3)'), /a transaction was still open/)
      assert.deepEqual((await pool.query('table entered')).rows, [{ id: 1 }])
    })

    test('a release after the deadline reports a write that was rolled back', async (t) => {
      const [writer, own] = [await pool.connect(), new Client(pool, options(servers.GATEWAY_URL))]
      const disconnected = new Promise((resolve) => writer.on('error', resolve))
      const clock = performance.now.bind(performance)
      const forgetful = own.lock(fence(), { ttl: 50_000 }, async () => {
        await writer.query('begin; insert into written values (8)')
        await writer.query('set idle_in_transaction_session_timeout = 100')
        await disconnected
        t.mock.method(performance, 'now', () => clock() + 50_000)
      })
      await assert.rejects(forgetful, LeaseLost).finally(() => writer.release(true))
      assert.equal((await pool.query('select from written where n = 8')).rowCount, 0)
      await own.close()
    })

    test('a job that reads after its completion has run, before the gateway gets its release', async () => {
      const connection = await pool.connect()
      const { ran } = await locks.onceFor(fence(), 0, async (lease) => {
        await connection.query('begin')
        await lease.complete(connection)
        await connection.query('commit')
        await connection.query('begin; table written')
      })
      await connection.query('commit').finally(() => connection.release())
      assert.equal(ran, true)
    })

    test('a leader comes back after Postgres was out of its reach', async (t) => {
      const proxy = await startProxy(t, servers.DATABASE_URL)
      const remote = new pg.Pool({ connectionString: proxy.url })
      const leader = new Client(remote, options(servers.GATEWAY_URL))
      let terms = 0
      const result = await leader.lead(fence(), async () => {
        proxy.cut(++terms === 1)
        return (await remote.query('select 1')).rowCount
      })
      assert.deepEqual([result, terms], [1, 2])
      await Promise.all([remote.end(), leader.close()])
    })

    test('errors name the remedy, and show no key', async () => {
      const { GATEWAY_URL: gateway, GATEWAY_API_KEY: apiKey } = servers
      await assert.rejects(new Client(pool, { gateway, apiKey }).lock(fence(), { guard: false }), (error) => {
        return /tls\.ca/.test(String(error)) && !inspect(error, { depth: 9 }).includes(apiKey)
      })
      const stranger = new Client(pool, { ...options(gateway), apiKey: 'wrong' })
      await assert.rejects(stranger.lock(fence(), { guard: false }), {
        name: 'GatewayError',
        problem: 'unauthenticated',
      })
    })
  })
}

test('a URL that is no gateway', async (t) => {
  for (const gateway of ['', [], 'localhost:7411', 'http://me:hunter2@localhost']) {
    assert.throws(() => new Client(undefined, { gateway }), /^TypeError: gateway must be a URL(?!.*hunter2)/)
  }
  const paths: unknown[] = []
  const server = createServer(({ url }, response) => {
    paths.push(url)
    if (url?.includes('moved')) response.writeHead(307, { Location: `/elsewhere${url}` })
    response.end('<html>')
  })
  t.after(() => server.close())
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const locks = new Client(undefined, {
    gateway: `http://127.0.0.1:${(server.address() as AddressInfo).port}/locks/`,
  })
  await assert.rejects(locks.lock('a'), /check the URL/)
  await assert.rejects(locks.lock('moved'), /answered 307/)
  assert.deepEqual(paths, ['/locks/v1/fences/a/lease', '/locks/v1/fences/moved/lease'])
  await locks.close()
})
