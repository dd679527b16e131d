/** once, lead, limit and maxHold, and what the history says about them. */
import assert from 'node:assert/strict'
import { exec } from 'node:child_process'
import { once } from 'node:events'
import { after, test, type TestContext } from 'node:test'
import { promisify } from 'node:util'
import { Client, LeaseLost, LockHeld, type Lease } from 'fencegate'
import pg from 'pg'
import { Sequelize } from 'sequelize'
import { connect } from './libraries.js'
import { startProxy } from './proxy.js'
import {
  fence,
  isHeld,
  isPaid,
  one,
  other,
  outcomes,
  startNode,
  startProgram,
  steal,
  until,
  url,
  warningsOf,
} from './setup.js'
import { rowOf, WAYS } from './ways.js'

const pool = new pg.Pool({ connectionString: url })
const [locks, others] = [new Client(pool), new Client(pool)]
after(() => Promise.all([pool.end(), locks.close(), others.close()]))

const pay = (id: number) => pool.query('update invoice set paid = true where id = $1', [id])

async function npx(t: TestContext, ...words: string[]): Promise<[number | null, string]> {
  const program = startNode(t, ['node_modules/fencegate/dist/program.js', ...words])
  return [await program.exit, program.output]
}

test('once runs one call in a period, and the history keeps how it ended', async () => {
  const name = fence()
  const calls = [locks, others, locks].map((client) => client.once(name, 60_000, () => 7))
  const results = await Promise.all(calls)
  assert.deepEqual(
    results.filter(({ ran }) => ran),
    [{ ran: true, value: 7 }],
  )
  const fail = () => Promise.reject(new LockHeld(['inner']))
  // In place of a wait until the period is over.
  await one(
    "update fencegate.current_token set granted_at = granted_at - '1 min'::interval where name = $1",
    [name],
  )
  await assert.rejects(locks.once(name, 60_000, fail), /inner/)
  assert.deepEqual(await others.once(name, 60_000, () => assert.fail()), { ran: false, reason: 'failed' })
  await assert.rejects(locks.lock(name, { once: 60_000, wait: 0, guard: false }), LockHeld)
  assert.deepEqual(await outcomes(name), ['released', 'failed'])
})

test('limit has that many holders, and one that lost its slot does not disturb the others', async () => {
  await other.query('update invoice set paid = false')
  const name = fence()
  const calls = await Promise.allSettled(
    [1, 2, 3, 4].map(() => locks.lock(name, { limit: 3, wait: 0, guard: false })),
  )
  const leases = calls.flatMap((call) => (call.status === 'fulfilled' ? [call.value] : []))
  assert.deepEqual(
    leases.map((lease) => lease.name).sort(),
    [1, 2, 3].map((slot) => `${name}.slot-${slot}`),
  )
  const [first, second, third] = leases as [Lease, Lease, Lease]
  await steal(first.name)
  await assert.rejects(first.wrap(pay)(1), LeaseLost)
  await second.wrap(pay)(2)
  assert.deepEqual([await isPaid(1), await isPaid(2)], [false, true])
  const next = others.lock(name, { limit: 3 }, (lease) => lease.name)
  await third.release()
  assert.equal(await next, third.name)
})

test('the history says that a job succeeded only if its work was done', async (t) => {
  const endings: [work: string, outcome: string][] = [
    ['', 'released'],
    ['throw new Error()', 'failed'],
    ['process.exit(0)', 'failed'],
    // The event loop runs empty.
    ['await new Promise(() => {})', 'failed'],
    ["await (await pool.connect()).query('begin; update invoice set paid = true')", 'failed'],
    ['while (!lease.signal.aborted) await sleep(10)', 'failed'],
  ]
  for (const [work, outcome] of endings) {
    const name = fence()
    const maxHold = work.includes('aborted') ? 100 : 600_000
    await startProgram(
      t,
      `await locks.once('${name}', 100, { maxHold: ${maxHold} }, async (lease) => { ${work} })`,
    ).exit
    await until(async () => !(await isHeld(name)))
    assert.deepEqual([work, await outcomes(name)], [work, [outcome]])
  }
})

/** Blocks the event loop, as `execSync` does. */
const block = (time: number) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, time)

test('a late renewal fails only the work that has read its signal', async () => {
  const options = { ttl: 500 }
  const commitLate = async () => {
    block(600)
    return (await pay(1)).rowCount
  }
  const stopLate = async ({ signal }: Lease) => (await commitLate()) && signal.aborted
  const names = [fence(), fence(), fence(), fence(), fence(), fence()] as const
  assert.equal((await locks.once(names[0], 60_000, options, commitLate)).value, 1)
  assert.equal((await locks.onceFor(names[1], '2026-12-26', options, commitLate)).value, 1)
  await locks.lock(names[2], { ...options, once: 60_000 }, () => block(600))
  // This signal is not aborted before the work returns.
  await locks.onceFor(names[3], '2026-12-26', { ttl: 2000 }, ({ signal }) => signal.aborted || block(2100))
  await assert.rejects(locks.onceFor(names[4], '2026-12-26', options, stopLate), /not renewed in time/)
  assert.equal((await locks.once(names[5], 60_000, options, stopLate)).value, true)
  const histories = []
  for (const name of names) histories.push(...(await outcomes(name)))
  assert.deepEqual(histories, ['released', 'released', 'released', 'released', 'failed', 'failed'])
})

test('a late renewal neither repeats the work of a leader nor hides its open write', async () => {
  let terms = 0
  assert.equal(await locks.lead(fence(), { ttl: 500 }, () => ++terms > 1 || block(600)), 'timed-out')
  const client = await pool.connect()
  const forget = async () => {
    await client.query('begin; update invoice set paid = true')
    block(600)
  }
  await assert.rejects(locks.lead(fence(), { ttl: 500 }, forget), /still open/)
  client.release(true)
})

test('once returns at maxHold, unless it has lost its lock or a write', async (t) => {
  const warnings = warningsOf(t)
  const client = await pool.connect()
  const run = (name: string, step: () => Promise<unknown>) =>
    locks.once(name, 60_000, { maxHold: 100 }, async ({ signal }) => {
      await step()
      await until(() => signal.aborted)
      return 7
    })
  const [committed, stolen] = [fence(), fence()]
  assert.deepEqual(await run(committed, () => pay(1)), { ran: true, value: 7 })
  await until(() => warnings.join().includes('counts as failed: its lock was held for longer than maxHold'))
  assert.deepEqual(await outcomes(committed), ['failed'])
  assert.equal((await run(fence(), () => client.query('begin; select 1'))).value, 7)
  await client.query('commit')
  await assert.rejects(
    run(stolen, () => steal(stolen)),
    LeaseLost,
  )
  await assert.rejects(
    run(fence(), () => client.query('begin; update invoice set paid = true')),
    /still open/,
  )
  client.release(true)
})

test('a leader whose release failed in an outage does not wait for its own lease', async (t) => {
  const proxy = await startProxy(t, url)
  const remote = new pg.Pool({ connectionString: proxy.url })
  const leader = new Client(remote)
  const warnings = warningsOf(t)
  let terms = 0
  const leading = leader.lead(fence(), { ttl: 600_000, signal: AbortSignal.timeout(60_000) }, async () => {
    proxy.cut(++terms === 1)
    return (await remote.query('select 1')).rowCount
  })
  await until(() => warnings.some((text) => text.includes('could not release')))
  proxy.cut(false)
  assert.deepEqual([await leading, terms], [1, 2])
  await Promise.all([remote.end(), leader.close()])
})

test('a leader comes back after a failed connect, though the outage ends before its work', async (t) => {
  const proxy = await startProxy(t, url)
  const remote = new pg.Pool({ connectionString: proxy.url })
  const sequelize = new Sequelize(proxy.url, { logging: false })
  for (const database of [remote, sequelize]) {
    const leader = new Client(database)
    let terms = 0
    await leader.lead(fence(), async () => {
      if (++terms > 1) return
      proxy.cut(true)
      await (database as pg.Pool).query('select 1').finally(() => proxy.cut(false))
    })
    assert.equal(terms, 2)
    await leader.close()
  }
  await Promise.all([remote.end(), sequelize.close()])
})

test('a leader that logs a broken connection and passes its error on comes back', async () => {
  let terms = 0
  await locks.lead(fence(), async () => {
    if (++terms > 1) return
    await pool.query('select pg_terminate_backend(pg_backend_pid())').catch(async (error: unknown) => {
      await pay(1)
      throw new AggregateError([error])
    })
  })
  assert.equal(terms, 2)
})

test('a leader that logs a broken connection comes back only if its error quotes that one', async () => {
  const lead = (reword: (error: pg.DatabaseError) => unknown) => {
    let terms = 0
    return locks.lead(fence(), async () => {
      if (++terms > 1) return 'again'
      return pool.query('select pg_terminate_backend(pg_backend_pid())').catch(async (error: unknown) => {
        await pay(1)
        throw reword(error as pg.DatabaseError)
      })
    })
  }
  assert.equal(await lead(({ message }) => new Error(`the sync has failed: ${message}`)), 'again')
  assert.equal(await lead(({ code }) => new Error('failed', { cause: `code ${code}` })), 'again')
  await assert.rejects(
    lead(() => new Error('no such customer')),
    /no such customer/,
  )
})

const ENDINGS: [ending: string, logs: boolean, reword: (error: Error) => Error, isOutage: boolean][] = [
  ['names its cause', true, (cause) => new Error('failed', { cause }), true],
  ['quotes it', true, ({ message }) => new Error(`failed: ${message}`), true],
  ['hides it', false, () => new Error('failed'), true],
  ['is unrelated', true, () => new Error('no such customer'), false],
]

async function leadThroughDrops(t: TestContext, way: string, reset: boolean): Promise<void> {
  const proxy = await startProxy(t, url)
  const libraries = await connect(proxy.url, { max: 3 })
  const row = rowOf(libraries, 'invoice', 1)
  const withCallback = () =>
    new Promise((resolve, reject) =>
      row.pool.query(row.update, (error) => (error ? reject(error) : resolve(0))),
    )
  const write = WAYS[way] ?? withCallback
  const isSequelize = way.startsWith('Sequelize')
  const leader = libraries.clients[isSequelize ? 'Sequelize' : 'pool']
  for (const [ending, logs, reword, isOutage] of ENDINGS) {
    let terms = 0
    const leading = leader.lead(fence(), async () => {
      if (++terms > 1) return 'again'
      proxy.dropAt('paid', { reset })
      try {
        return await write(row)
      } catch (error) {
        if (logs) await (isSequelize ? row.sequelize.query('select 1') : row.pool.query('select 1'))
        throw reword(error as Error)
      }
    })
    const outcome = await leading.catch((error: Error) => error.message)
    assert.equal(outcome, isOutage ? 'again' : 'no such customer', `${way}: the work's error ${ending}`)
  }
  await libraries.end()
}

for (const reset of [false, true]) {
  test(`a leader comes back after its socket is ${reset ? 'reset' : 'closed'} in a statement`, async (t) => {
    const ofPg = ['pool.query', 'pool.query with a callback', 'callbacks', 'begin and commit']
    const ofLibraries = ['Prisma', 'Prisma, transaction', 'Sequelize', 'Sequelize, transaction']
    await Promise.all([...ofPg, ...ofLibraries].map((way) => leadThroughDrops(t, way, reset)))
  })
}

test("pool.query gets the server's fatal error, even if the socket closes during the lease's check", async () => {
  await locks.lock(fence(), async (lease) => {
    await other.query('begin')
    await other.query('select from fencegate.current_token where name = $1 for update', [lease.name])
    pool.once('acquire', (client: pg.PoolClient) => client.once('end', () => void other.query('rollback')))
    await assert.rejects(pool.query('select pg_terminate_backend(pg_backend_pid())'), { code: '57P01' })
  })
})

test('a leader whose pool is exhausted or has ended is not restarted', async () => {
  const small = new pg.Pool({ connectionString: url, max: 1 })
  const leader = new Client(small)
  const lead = () =>
    leader.lead(fence(), { signal: AbortSignal.timeout(30_000) }, () => small.query('select 1'))
  const busy = await small.connect()
  small.options.connectionTimeoutMillis = 100
  await assert.rejects(lead(), /timeout exceeded/)
  busy.release()
  await small.end()
  await assert.rejects(lead(), /after calling end/)
  await leader.close()
})

test('a limit or a period that is not above zero is named', async () => {
  for (const value of [0, -1]) {
    for (const option of ['limit', 'once', 'maxHold']) {
      await assert.rejects(
        locks.lock(fence(), { [option]: value, guard: false }),
        new RegExp(`^RangeError: ${option} `),
      )
    }
    await assert.rejects(
      locks.once(fence(), value, () => undefined),
      /^RangeError: period /,
    )
  }
  await assert.rejects(locks.lock([fence(), fence()], { limit: 2, guard: false }), /limit cannot be combined/)
  await assert.rejects(
    locks.lead('a/b', () => undefined),
    { code: 'ZF004' },
  )
})

test('a leader campaigns again after a loss, once its work has ended', async () => {
  const name = fence()
  const events: string[] = []
  const result = await locks.lead(name, { ttl: 3000 }, async ({ signal }) => {
    if (events.push('begin') > 1) return 'done'
    await Promise.all([once(signal, 'abort'), one('select fencegate.force_release($1)', [name])])
    // The lock is free, and the leader leaves it to others while its work goes on.
    await others.lock(name, { wait: 0 }, () => undefined)
    return events.push('end')
  })
  assert.deepEqual([result, events], ['done', ['begin', 'end', 'begin']])
  await assert.rejects(
    locks.lead(name, () => pool.query('select 1 / 0')),
    { code: '22012' },
  )
  assert.equal(await isHeld(name), false)
})

test('a leader keeps its process alive, and hands over at once when it is stopped', async (t) => {
  const name = fence()
  const source = `
    const stop = new AbortController()
    process.once('SIGTERM', () => stop.abort())
    await locks.lead('${name}', { ttl: 600_000, signal: stop.signal }, ({ signal }) => once(signal, 'abort'))`
  const leader = startProgram(t, source)
  await until(() => isHeld(name))
  await assert.rejects(locks.lock(name, { wait: 300, guard: false }), LockHeld)
  leader.process.kill('SIGTERM')
  assert.deepEqual([await leader.exit, await isHeld(name)], [0, false])
})

test('status and history show holders, outcomes and refused writes', async (t) => {
  const name = fence()
  assert.match(
    (await npx(t, 'history', name, '--expect', '25h')).join(),
    /^1,.*has no success.*except those of jobs/s,
  )
  assert.match((await npx(t, 'protect', 'invoice', '--fence', name)).join(), /^2,.*need the program/s)
  await locks.once(name, 100, () => undefined)
  const lease = await locks.lock(name, { label: 'a\x1b[2J', wait: 5000, guard: false })
  assert.match((await npx(t, 'status'))[1], new RegExp(String.raw`${name} +2 +a\ufffd\[2J `))
  await steal(name)
  for (const id of [1, 2, 3]) await assert.rejects(lease.wrap(pay)(id), LeaseLost)
  await until(
    async () =>
      (await one('select sum(count)::int from fencegate.rejections where fence = $1', [name])) === 3,
  )
  assert.match((await npx(t, 'status'))[1], new RegExp(`${name} +2 +3 .* stale +guard +jobs.test.js on`))
  const [status, history] = await npx(t, 'history', name, '--expect', '1h 30m')
  assert.deepEqual([status, history.match(/held|forced|succeeded/g)], [0, ['held', 'forced', 'succeeded']])
  assert.equal((await npx(t, 'history', name, '--expect', '1ms'))[0], 1)
  for (const time of ['0', '5 fortnights'])
    assert.match((await npx(t, 'history', name, '--expect', time)).join(), /^2,--expect/)
})

// Last, because the restart closes the connections of this file.
test('token numbers never fall among candidates that are paused, killed and cut off', async (t) => {
  await other.query('drop table if exists term; create table term (id serial, number bigint, pid int)')
  const source = `
    const stop = new AbortController()
    process.once('SIGTERM', () => stop.abort())
    await locks.lead('${fence()}', { ttl: 1500, signal: stop.signal }, async ({ token, signal }) => {
      for (;; await sleep(20, undefined, { signal })) {
        await pool.query('insert into term (number, pid) values ($1, $2)', [token.split('-')[0], process.pid])
      }
    })`
  const start = async () => {
    const proxy = await startProxy(t, url)
    return { proxy, program: startProgram(t, source, { DATABASE_URL: proxy.url }) }
  }
  const candidates = await Promise.all([start(), start(), start()])
  type Term = { id: number; pid: number }
  const newest = async () =>
    (await pool.query<Term>('select id, pid from term order by id desc limit 1')).rows[0]
  const leaderAfter = async (former?: (typeof candidates)[number]) => {
    await until(async () => ![undefined, former?.program.process.pid].includes((await newest())?.pid))
    const pid = (await newest())?.pid
    return candidates.find(({ program }) => program.process.pid === pid) ?? assert.fail()
  }
  const paused = await leaderAfter()
  paused.program.process.kill('SIGSTOP')
  const cutOff = await leaderAfter(paused)
  paused.program.process.kill('SIGCONT')
  cutOff.proxy.cut(true)
  await leaderAfter(cutOff)
  cutOff.proxy.cut(false)
  await promisify(exec)(process.env['RESTART_POSTGRES'] ?? assert.fail())
  const before = (await newest())?.id
  await until(async () => (await newest())?.id !== before)
  const killed = await leaderAfter()
  killed.program.process.kill('SIGKILL')
  const stopped = await leaderAfter(killed)
  stopped.program.process.kill('SIGTERM')
  assert.equal(await stopped.program.exit, 0, stopped.program.output)
  await leaderAfter(stopped)
  const falls = 'select from (select number < lag(number) over (order by id) falls from term) t where falls'
  assert.equal((await pool.query(falls)).rowCount, 0)
})
