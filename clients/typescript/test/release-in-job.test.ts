/** Work that releases its own lease. The run still ends as the work does. */
import assert from 'node:assert/strict'
import { after, test } from 'node:test'
import { drizzle } from 'drizzle-orm/node-postgres'
import { Client, LeaseLost, LockHeld, unguarded, type Lease } from 'fencegate'
import pg from 'pg'
import { startServers } from './servers.js'
import { fence, until } from './setup.js'

const DAY = '2026-12-26'
const servers = await startServers('etcd')
const pool = new pg.Pool({ connectionString: servers.DATABASE_URL })
const direct = new Client(pool)
const clients = { Postgres: direct, 'a gateway': new Client(pool, { gateway: servers.GATEWAY_URL }) }
after(async () => {
  await Promise.all([pool.end(), ...Object.values(clients).map((client) => client.close())])
  await servers.stop()
})

const never = () => assert.fail('the work ran')
const write = (n: number) => pool.query('insert into written values ($1)', [n])

async function releaseAndFail(lease: Lease): Promise<void> {
  try {
    throw new Error('the work failed')
  } finally {
    assert.equal(await lease.release(), true)
  }
}

for (const [service, locks] of Object.entries(clients)) {
  test(`${service}: a failed job stays due`, async () => {
    const name = fence()
    await assert.rejects(locks.onceFor(name, DAY, releaseAndFail), /the work failed/)
    const dispose = async (lease: Lease) => {
      await using own = lease
      throw new Error(`the work failed under ${own.name}`)
    }
    await assert.rejects(locks.onceFor(name, DAY, dispose), /the work failed/)
    assert.deepEqual(await locks.onceFor(name, DAY, () => 7), { ran: true, value: 7 })
  })

  test(`${service}: a failed run of once is recorded as failed`, async () => {
    const name = fence()
    await assert.rejects(locks.once(name, 600_000, releaseAndFail), /the work failed/)
    assert.equal((await locks.once(name, 600_000, never)).reason, 'failed')
  })

  test(`${service}: work that returns is done`, async () => {
    const name = fence()
    assert.deepEqual(await locks.onceFor(name, DAY, (lease) => lease.release()), { ran: true, value: true })
    assert.equal(await locks.holder(name), undefined)
    assert.equal((await locks.onceFor(name, DAY, never)).reason, 'done')
  })

  test(`${service}: completed work that fails is done`, async () => {
    const name = fence()
    const work = async (lease: Lease) => {
      await drizzle(pool).transaction((tx) => lease.complete(tx))
      await releaseAndFail(lease)
    }
    await assert.rejects(locks.onceFor(name, DAY, work))
    assert.equal((await locks.onceFor(name, DAY, never)).reason, 'done')
  })

  test(`${service}: a plain lock is released at once`, async () => {
    const lease = await locks.lock(fence(), { guard: false })
    assert.equal(await lease.release(), true)
    assert.equal(await locks.holder(lease.name), undefined)
  })

  test(`${service}: the end of a lock reports what the work's own release has found`, async () => {
    const twice = async (lease: Lease) => [await lease.release(), await lease.release()]
    assert.deepEqual(await locks.lock(fence(), twice), [true, true])
    assert.deepEqual(await locks.lead([fence(), fence()], twice), [true, true])
    assert.equal(await locks.lock(fence(), (lease) => void lease.release()), undefined)
    await assert.rejects(locks.lock(fence(), releaseAndFail), /the work failed/)
    const passOn = async (lease: Lease) => {
      await lease.release()
      return locks.lock(lease.name, { guard: false })
    }
    assert.equal(await (await locks.lock(fence(), passOn)).release(), true)
    const lose = async (lease: Lease) => {
      await unguarded(() => pool.query('select fencegate.force_release($1)', [lease.name]))
      await lease.release()
    }
    await assert.rejects(locks.lock(fence(), lose), LeaseLost)
  })

  test(`${service}: a job does not wait for the lock that it has released`, async () => {
    const name = fence()
    const options = { signal: AbortSignal.timeout(20_000) }
    const isExplained = (error: unknown) =>
      error instanceof LockHeld && /until its work ends/.test(error.message)
    let next: Promise<number> | undefined
    const { ran } = await locks.onceFor(name, DAY, async (lease) => {
      await lease.release()
      await assert.rejects(locks.lock(name, options, never), isExplained)
      await assert.rejects(locks.lead(name, options, never), isExplained)
      await assert.rejects(
        locks.lock(fence(), () => locks.lock([fence(), name], options, never)),
        isExplained,
      )
      await locks.lock(name, { limit: 2 }, () => undefined)
      next = unguarded(() => locks.lock(name, () => 7))
    })
    assert.deepEqual([ran, await next], [true, 7])
  })

  test(`${service}: after the release, only reads and writes under another lock succeed`, async () => {
    await pool.query('drop table if exists written; create table written (n int)')
    const { ran } = await locks.onceFor(fence(), DAY, async (lease) => {
      await lease.release()
      const refusal = /^LeaseLost: .*released before this write/
      await assert.rejects(write(1), refusal)
      await assert.rejects(
        drizzle(pool).transaction((tx) => lease.enter(tx)),
        refusal,
      )
      await pool.query('table written')
      await locks.lock(fence(), () => write(2))
    })
    assert.deepEqual([ran, (await pool.query('table written')).rows], [true, [{ n: 2 }]])
  })
}

test('work may go on for longer than the ttl after its release', async () => {
  const name = fence()
  await direct.onceFor(name, DAY, { ttl: 1500 }, async (lease) => {
    await lease.release()
    const end = Date.now() + 2000
    await until(() => Date.now() > end)
  })
  assert.equal((await direct.onceFor(name, DAY, never)).reason, 'done')
})

test('the release reports a loss', async () => {
  const work = async (lease: Lease) => {
    await unguarded(() => pool.query('select fencegate.force_release($1)', [lease.name]))
    assert.equal(await lease.release(), false)
  }
  await assert.rejects(direct.onceFor(fence(), DAY, work), LeaseLost)
})
