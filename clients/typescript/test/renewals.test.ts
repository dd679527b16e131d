/** Many leases of one client, at the default ttl, whose renewals are slow or get no response. */
import assert from 'node:assert/strict'
import { after, describe, test, type TestContext } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client, type Lease } from 'fencegate'
import pg from 'pg'
import { startProxy, type Proxy } from './proxy.js'
import { startServers } from './servers.js'
import { fence } from './setup.js'

const LEASES = 200
const TTL = 30_000
const RESPONSE_TIME = 2500

const servers = await startServers('etcd')
after(() => servers.stop())

async function outlast(t: TestContext, locks: Client, proxy: Proxy, fault: () => void): Promise<void> {
  t.after(() => {
    proxy.cut(true)
    return locks.close()
  })
  const leases: Lease[] = []
  // The leases are due at different times, so that one batch cannot renew them all.
  for (; leases.length < LEASES; await sleep(200)) {
    leases.push(
      ...(await Promise.all(
        Array.from({ length: 10 }, () => locks.lock(fence(), { ttl: TTL, guard: false })),
      )),
    )
  }
  fault()
  await sleep(TTL)
  assert.equal(leases.filter(({ signal }) => signal.aborted).length, 0)
}

describe('no lease is lost', { concurrency: true }, () => {
  test('if Postgres is slow', async (t) => {
    const proxy = await startProxy(t, servers.DATABASE_URL)
    const locks = new Client(new pg.Pool({ connectionString: proxy.url }))
    await outlast(t, locks, proxy, () => proxy.delay(RESPONSE_TIME))
  })

  test('if the gateway is slow', async (t) => {
    const proxy = await startProxy(t, servers.GATEWAY_URL)
    await outlast(t, new Client(undefined, { gateway: proxy.url }), proxy, () => proxy.delay(RESPONSE_TIME))
  })

  test('if the first of two gateways is silent', async (t) => {
    const proxy = await startProxy(t, servers.GATEWAY_URL)
    const locks = new Client(undefined, { gateway: [proxy.url, servers.OTHER_GATEWAY_URL] })
    await outlast(t, locks, proxy, () => proxy.swallowAll())
  })
})
