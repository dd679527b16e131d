/** onceFor, and what it shares with once: the reasons of a skip, and the wait through an outage. */
import assert from 'node:assert/strict'
import { after, test } from 'node:test'
import { drizzle } from 'drizzle-orm/node-postgres'
import { Client, unguarded, type ScheduledTime } from 'fencegate'
import pg from 'pg'
import { startProxy } from './proxy.js'
import {
  fence,
  isHeld,
  one,
  other,
  outcomes,
  startNode,
  until,
  url,
  warningsOf,
  type Program,
} from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const [locks, others] = [new Client(pool), new Client(pool)]
after(() => Promise.all([pool.end(), locks.close(), others.close()]))

const fail = () => Promise.reject(new Error('the work failed'))
const never = () => assert.fail('the work ran')

test('a scheduled time is repeated until a run succeeds, then skipped with all earlier ones', async (t) => {
  const warnings = warningsOf(t)
  const name = fence()
  await assert.rejects(locks.onceFor(name, '2026-12-26', fail), /the work failed/)
  const meanwhile = await locks.onceFor(name, '2026-12-26', () =>
    unguarded(() => others.onceFor(name, '2026-12-26', never)),
  )
  assert.deepEqual(meanwhile, { ran: true, value: { ran: false, reason: 'running' } })
  assert.deepEqual(await others.onceFor(name, '2026-12-26', never), { ran: false, reason: 'done' })
  assert.deepEqual(await others.onceFor(name, '2026-12-25', never), { ran: false, reason: 'superseded' })
  await until(() => warnings.join().includes('backfill'))
  assert.deepEqual(await outcomes(name), ['failed', 'released'])
  // A call that is skipped does not stand in the way of the next time.
  const results = await Promise.all(
    ['2026-12-26', '2026-12-27'].map((time) => locks.onceFor(name, time, () => 7)),
  )
  assert.deepEqual(results, [
    { ran: false, reason: 'done' },
    { ran: true, value: 7 },
  ])
})

test('a job that asks for its own lock is told so, also if it may wait', async () => {
  const own = /^LockHeld: this work already holds/
  const [first, second] = [fence(), fence()]
  await assert.rejects(
    locks.once(first, 600_000, () => others.once(first, 600_000, never)),
    own,
  )
  await assert.rejects(
    locks.onceFor(second, 0, () => locks.onceFor(second, 1, { wait: Infinity }, never)),
    own,
  )
})

test('complete counts with the commit of a transaction of Drizzle', async () => {
  const name = fence()
  const isDone = () => one<boolean>('select fencegate.done_for($1) is not null', [name])
  await locks.onceFor(name, 0, async (lease) => {
    await drizzle(pool).transaction(async (tx) => {
      await lease.complete(tx)
      assert.equal(await isDone(), false)
    })
    assert.equal(await isDone(), true)
  })
})

test('complete needs an open transaction', async () => {
  const name = fence()
  await assert.rejects(
    locks.onceFor(name, 0, (lease) => lease.complete(pool)),
    /no open transaction/,
  )
  assert.equal((await locks.onceFor(name, 0, () => undefined)).ran, true)
})

test('only a completion that commits is a success, also beside a transaction that reads', async () => {
  const name = fence()
  const run = async (...endings: string[]) => {
    const connection = await pool.connect()
    const job = locks.onceFor(name, 0, { wait: 60_000 }, async (lease) => {
      for (const ending of endings) {
        await connection.query('begin')
        await lease.complete(connection)
        await connection.query(ending)
      }
      await connection.query('begin; table invoice')
    })
    return job.finally(() => connection.query('commit').finally(() => connection.release()))
  }
  await assert.rejects(run('rollback'), /^TypeError: .*that transaction did not commit/)
  assert.equal((await run('rollback', 'commit')).ran, true)
  await until(async () => (await outcomes(name)).join() === 'failed,released')
})

test('a completed job waits through an outage', async (t) => {
  const proxy = await startProxy(t, url)
  const client = new Client(new pg.Pool({ connectionString: proxy.url }))
  t.after(() => client.close())
  const run = (fault: () => void) =>
    client.onceFor(fence(), 0, { ttl: 600_000 }, async (lease) => {
      await drizzle(pool).transaction((tx) => lease.complete(tx))
      fault()
    })
  const patient = run(() => proxy.cut(true))
  await until(() => proxy.refused() >= 5)
  proxy.cut(false)
  assert.equal((await patient).ran, true)
})

test('all forms of a time mean the same instant', async () => {
  const instant = new Date('2026-12-26T03:00:00.250Z')
  const zoned = { toJSON: () => '2026-12-26T04:00:00.25+01:00[Europe/Berlin]' }
  for (const time of [instant, +instant, +instant / 1000, '2026-12-26 04:00:00.25+01', zoned]) {
    const name = fence()
    const ran = async (time: ScheduledTime) => (await locks.onceFor(name, time, () => undefined)).ran
    assert.deepEqual([await ran(time), await ran(instant), await ran(+instant + 1)], [true, false, true])
  }
})

test('a time that is ambiguous or none gets an error that says why', async () => {
  const errors: [unknown, RegExp][] = [
    ['2026-12-26 03:00', /^RangeError: .*no time zone.*Write 2026-12-26/],
    ['01/02/2026', /^RangeError: .*order of day and month/],
    [20261226, /^RangeError: .*a date or a number of seconds/],
    [NaN, /^RangeError: "NaN" is not a scheduled time/],
    [Infinity, /^RangeError: .*invalid date/],
    [new Date('never'), /^RangeError: .*invalid date/],
    [undefined, /^TypeError: .*a Date, a string or a number, not undefined/],
  ]
  for (const [time, error] of errors)
    await assert.rejects(locks.onceFor(fence(), time as string, never), error)
  await assert.rejects(locks.onceFor([fence()] as never, 0, never), /^TypeError: .*one lock/)
})

test('a skip is a warning unless the holder runs that time', async (t) => {
  const warnings = warningsOf(t)
  const name = fence()
  await one("select fencegate.acquire_once_for($1, '2026-12-26Z', '1 h')", [name])
  for (const day of ['2026-12-26', '2026-12-27']) {
    assert.deepEqual(await locks.onceFor(name, day, never), { ran: false, reason: 'running' })
  }
  await until(() => warnings.length > 0)
  assert.match(warnings.join('\n'), /^skipped a run: .* was not run for 2026-12-27.*still due.*$/)
})

test('once tells why it skips, and warns after a failed run', async (t) => {
  const warnings = warningsOf(t)
  const [good, bad] = [fence(), fence()]
  const reason = async (name: string | string[]) => (await others.once(name, 600_000, never)).reason
  const { value } = await locks.once(good, 600_000, () => unguarded(() => reason(good)))
  assert.deepEqual([value, await reason(good), await reason([good, fence()])], ['running', 'done', 'done'])
  await assert.rejects(locks.once(bad, 600_000, fail))
  assert.equal(await reason(bad), 'failed')
  await until(() => warnings.length > 0)
  assert.match(warnings.join('\n'), new RegExp(`^skipped a run: the last run of ${bad} failed.*$`))
})

test('a job is skipped although the reason cannot be looked up', async (t) => {
  const name = fence()
  await locks.onceFor(name, '2026-12-26', () => 7)
  await other.query('alter function fencegate.skip_reason rename to unavailable')
  t.after(() => other.query('alter function fencegate.unavailable rename to skip_reason'))
  assert.deepEqual(await locks.onceFor(name, '2026-12-26', never), { ran: false })
})

test('a job finds its lease again after an outage has swallowed the response', async (t) => {
  const proxy = await startProxy(t, url)
  const remote = new pg.Pool({ connectionString: proxy.url })
  const client = new Client(remote)
  const options = { ttl: 600_000 }
  for (const run of [
    (name: string) => client.onceFor(name, '2026-12-26', options, () => 7),
    (name: string) => client.once(name, 600_000, options, () => 7),
  ]) {
    const name = fence()
    proxy.cutAfter(name)
    const result = run(name)
    const refusedBefore = proxy.refused()
    await until(async () => (await isHeld(name)) && proxy.refused() >= refusedBefore + 3)
    proxy.cut(false)
    assert.deepEqual([await result, await outcomes(name)], [{ ran: true, value: 7 }, ['released']])
  }
  proxy.cut(true)
  // The wait ends with the period of once, and with the signal.
  await assert.rejects(client.once(fence(), 100, never), /ECONNRESET|EPIPE|terminated/)
  await assert.rejects(client.onceFor(fence(), 0, { signal: AbortSignal.timeout(100) }, never), {
    name: 'TimeoutError',
  })
  await Promise.all([remote.end(), client.close()])
})

test('three instances of NestJS have one success a day, through failures, kills and a pause', async (t) => {
  const FENCE = fence()
  const apps = new Map<string, Program>()
  await other.query(`drop table if exists calendar, report;
    create table calendar as select date '2026-01-07' as today;
    create table report (day date, number bigint)`)
  const isRunning = { now: true }
  t.after(() => (isRunning.now = false))
  let kills = 0
  const keepRunning = async (DELAY: string) => {
    while (isRunning.now) {
      const app = startNode(t, ['build/nest-app.js'], { FENCE, DELAY })
      apps.set(DELAY, app)
      assert.equal(await app.exit, null, app.output)
      kills++
    }
  }
  for (const delay of ['0', '200', '400']) void keepRunning(delay)
  const areDone = (days: number) =>
    one('select count(*) = $2 from fencegate.scheduled_runs where fence = $1', [FENCE, days])
  await until(() => areDone(7))
  for (const app of apps.values()) app.process.kill('SIGSTOP')
  await other.query('update calendar set today = today + 3')
  for (const app of apps.values()) app.process.kill('SIGCONT')
  await until(() => areDone(10))
  const { rows } = await other.query(
    `select count(*) > 1 as repeated, count(*) filter (where outcome = 'released')::int as successes
       from report left join fencegate.history h on h.fence = $1 and h.number = report.number group by day`,
    [FENCE],
  )
  assert.deepEqual(rows, Array(10).fill({ repeated: true, successes: 1 }))
  assert.ok(kills > 0)
})
