/** How the client talks to Postgres: bursts, batches, silent connections, notifications, and exits. */
import assert from 'node:assert/strict'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { after, test } from 'node:test'
import { Client, LeaseLost, LockHeld } from 'fencegate'
import pg from 'pg'
import { startProxy } from './proxy.js'
import {
  fence,
  isHeld,
  isPaid,
  one,
  other,
  startNode,
  startProgram,
  steal,
  until,
  url,
  warningsOf,
} from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close()]))

/** A client whose own connections and statements are counted. `change` may alter an answer. */
function observed(change?: (text: string, rows: unknown[][]) => void) {
  const seen = { connections: 0, texts: [] as string[] }
  class Observed extends pg.Client {
    constructor(settings?: pg.ClientConfig) {
      super(settings)
      seen.connections++
      const query = this.query.bind(this)
      const observe = async (config: pg.QueryArrayConfig) => {
        const result = await query(config)
        change?.(config.text, result.rows)
        seen.texts.push(config.text)
        return result
      }
      Object.assign(this, { query: observe })
    }
  }
  return { seen, locks: new Client(new pg.Pool({ connectionString: url, Client: Observed })) }
}

test('a burst waits its turn, and its leases share a few connections and renewals', async () => {
  const { seen, locks } = observed()
  const [prefix, count] = [fence(), Number(process.env['LOCKS'] ?? 1000)]
  const names = Array.from({ length: count }, (_, place) => `${prefix}-${place}`)
  const leases = await Promise.all(
    names.map((name) => locks.lock(name, { ttl: 9000, wait: 0, guard: false })),
  )
  const unrenewed = `select count(*)::int from fencegate.fences
    where starts_with(name, $1) and expires_at < granted_at + interval '11 s'`
  await steal(`${prefix}-7`)
  await until(() => leases[7]?.signal.aborted)
  await until(async () => (await one(unrenewed, [prefix])) === 0)
  assert.equal(leases.filter(({ signal }) => signal.aborted).length, 1)
  const released = await Promise.all(leases.map((lease) => lease.release()))
  assert.equal(released.filter(Boolean).length, count - 1)
  assert.ok(seen.connections <= 5, `${seen.connections} connections`)
  const renewals = seen.texts.filter((text) => text.includes('renew')).length
  assert.ok(renewals < count / 4, `${renewals} renewals`)
  await locks.close()
})

test('a release by another client ends the pause of a waiter', async () => {
  const { seen, locks: waiting } = observed((text, [row]) => {
    if (row && text.includes('acquire_many')) row[1] = 3_600_000
  })
  const lease = await locks.lock(fence(), { guard: false })
  const next = waiting.lock(lease.name, { signal: AbortSignal.timeout(30_000) }, () => 'held')
  await until(() => seen.texts.includes('listen fencegate'))
  // Its place in the queue has to last as long as its pause.
  await one("update fencegate.waiter set expires_at = now() + '1 hour' where fence = $1", [lease.name])
  await lease.release()
  assert.equal(await next, 'held')
  await waiting.close()
})

test('calls for one lock end without timers', async (t) => {
  t.mock.timers.enable({ apis: ['setTimeout', 'setInterval'] })
  for (let round = 0; round < 50; round++) {
    const name = fence()
    assert.deepEqual(await Promise.all([1, 2, 3].map((n) => locks.lock(name, () => n))), [1, 2, 3])
  }
})

test('a lease outlasts connections that went silent', async (t) => {
  const proxy = await startProxy(t, url)
  const locks = new Client(new pg.Pool({ connectionString: proxy.url }))
  await Promise.all(Array.from({ length: 20 }, () => locks.lock(fence(), () => undefined)))
  await locks.lock(fence(), { ttl: 4000 }, async (lease) => {
    proxy.silence()
    const isRenewed = "select expires_at > granted_at + interval '7 s' from fencegate.fences where name = $1"
    await until(() => one(isRenewed, [lease.name]))
    lease.signal.throwIfAborted()
  })
  await locks.close()
})

test('an exit releases the locks, and the history says how it ended', async (t) => {
  const endings = { '': 'released', 'process.exit(0)': 'released', 'throw new Error()': 'failed' }
  for (const [ending, outcome] of Object.entries(endings)) {
    const names = [fence(), fence()]
    const acquire = (name: string) =>
      `await locks.lock('${name}', { ttl: 600_000, once: 100, guard: false })\n`
    await startProgram(t, names.map(acquire).join('') + ending).exit
    for (const name of names) {
      await until(async () => !(await isHeld(name)))
      assert.equal(await one('select outcome from fencegate.history where fence = $1', [name]), outcome)
    }
  }
})

test('an unknown option gets one warning', async (t) => {
  const warnings = warningsOf(t)
  for (let call = 0; call < 2; call++) await locks.lock(fence(), { timeout: 5 } as never, () => undefined)
  assert.deepEqual(
    warnings.map((text) => text.split(':')[0]),
    ['lock ignores the option "timeout"'],
  )
})

/** Calls a method as plain JavaScript can. */
const callUntyped = (method: keyof Client, ...values: unknown[]): unknown =>
  Reflect.apply(Reflect.get(locks, method), locks, values)

test('arguments that are no options get no warning', async (t) => {
  const warnings = warningsOf(t)
  for (const extra of [[], [undefined], [null], [{}], [0, ['a', 'b']]]) {
    assert.equal(await callUntyped('lock', fence(), () => 7, ...extra), 7)
  }
  assert.equal(await locks.lock(fence(), { ttl: 60_000 }, () => 7), 7)
  await locks.once(fence(), 1000, { label: 'nightly' }, () => 7)
  await locks.take(fence(), { renew: () => undefined }, () => 7)
  locks.route(fence, () => 7)
  await new Promise(setImmediate)
  assert.deepEqual(warnings, [])
})

test('options after the function are an error, and no work runs', async () => {
  const [work, options] = [() => assert.fail('the work has run'), { label: 'nightly' }]
  const error = /^TypeError: \w+ would ignore options that follow its function/
  const calls: [keyof Client, ...unknown[]][] = [
    ['lock', fence()],
    ['take', fence(), { number: 1 }],
    ['adopt', fence(), `1-${'0'.repeat(32)}`],
    ['once', fence(), 1000],
    ['onceFor', fence(), new Date()],
    ['lead', fence()],
  ]
  for (const call of calls)
    await assert.rejects(callUntyped(...call, work, options) as Promise<unknown>, error)
  assert.throws(() => callUntyped('route', fence, work, options), error)
})

test("a scheduler's own argument after the function is no option", async () => {
  // Those of node-cron and p-queue.
  for (const context of [{ date: new Date(), triggeredAt: new Date() }, { signal: undefined }])
    assert.equal(await callUntyped('lock', fence(), () => 7, context), 7)
  const call = callUntyped('lock', fence(), () => 7, { date: new Date(), max_hold: 1 })
  await assert.rejects(call as Promise<unknown>, /would ignore options/)
})

test('a release does not wait for acquisitions', async (t) => {
  const crowd = Array.from({ length: 6 }, fence)
  await locks.lock(crowd, () => undefined)
  const holder = await locks.lock(fence(), { ttl: 600_000, guard: false })
  const slow = new pg.Client({ connectionString: url })
  await slow.connect()
  t.after(() => slow.end())
  await slow.query('begin')
  await slow.query('select from fencegate.current_token where name = any ($1) for update', [crowd])
  const arrivals = crowd.map((name) => locks.lock(name, () => undefined))
  const blocked = () =>
    one<string[]>("select array(select pid || ' ' || waitstart from pg_locks where waitstart is not null)")
  let before: string[] = []
  await until(async () => (before = await blocked()).length >= 2)
  await holder.release()
  assert.deepEqual((await blocked()).sort(), before.sort())
  await slow.query('rollback')
  await Promise.all(arrivals)
})

test('a waiter names the service of a holder whose lock has no end', async (t) => {
  const warnings = warningsOf(t)
  const name = fence()
  await one("select fencegate.take($1, service => 'redis')", [name])
  await assert.rejects(locks.lock(name, { wait: 0, guard: false }), {
    code: 'LOCK_HELD',
    message: /redis.*force_release/,
  })
  const next = locks.lock(name, () => 'held')
  await until(() => warnings.some((text) => /redis.*force_release/.test(text)))
  await one('select fencegate.force_release($1)', [name])
  assert.equal(await next, 'held')
})

test('the end of a wait names the holders', async () => {
  const [name, slots] = [fence(), fence()]
  await using lease = await locks.lock(name, { label: 'a\x1b[2J', guard: false })
  // The second one waits behind the first, and never sends an acquisition.
  const calls = [400, 100].map((wait) => locks.lock(lease.name, { wait, guard: false }))
  const message = String.raw`another client holds the lock "${name}": held by "a\u001b[2J"`
  await Promise.all(calls.map((call) => assert.rejects(call, { code: 'LOCK_HELD', message })))
  const holders = [
    await locks.lock(slots, { limit: 2, label: 'b', guard: false }),
    await locks.lock(slots, { limit: 2, label: 'c', guard: false }),
  ]
  await assert.rejects(locks.lock(slots, { limit: 2, wait: 100, guard: false }), /held by "b", "c"$/)
  await Promise.all(holders.map((holder) => holder.release()))
})

test('pg-native is refused when the client is created', async (t) => {
  // The binding needs a compiler. The classes above it are part of pg, and only load it.
  const modules = await mkdtemp(join(tmpdir(), 'modules-'))
  t.after(() => rm(modules, { recursive: true }))
  await writeFile(join(modules, 'pg-native.js'), '')
  const source = `
    import assert from 'node:assert'
    import { Sequelize } from 'sequelize'
    const databases = [
      new pg.native.Pool(),
      new pg.Pool({ Client: pg.native.Client }),
      new Sequelize(process.env.DATABASE_URL, { native: true }),
    ]
    for (const database of databases) assert.throws(() => new Client(database), /cannot guard pg-native/)`
  const program = startProgram(t, source, { NODE_PATH: modules })
  assert.equal(await program.exit, 0, program.output)
})

test('a new lock drops an inherited lease that was released, but not one that was lost', async () => {
  await other.query('update invoice set paid = false')
  const pay = (id: number) =>
    locks.lock(fence(), () => pool.query('update invoice set paid = true where id = $1', [id]))
  const [released, lost] = [
    await locks.lock(fence(), { guard: false }),
    await locks.lock(fence(), { guard: false }),
  ]
  await steal(lost.name)
  assert.deepEqual([await released.release(), await lost.release()], [true, false])
  await released.wrap(pay)(1)
  await assert.rejects(lost.wrap(pay)(2), LeaseLost)
  assert.deepEqual([await isPaid(1), await isPaid(2)], [true, false])
  await assert.rejects(released.wrap(() => pool.query('delete from invoice'))(), /unguarded\(\)/)
})

test('a second copy of the package shares errors and the guard', async () => {
  const path = new URL('commonjs/index.js', import.meta.resolve('fencegate')).href
  const copy = (await import(path)) as typeof import('fencegate')
  assert.notEqual(copy.LockHeld, LockHeld)
  const second = new copy.Client(pool)
  await using lease = await second.lock(fence(), { guard: false })
  await assert.rejects(second.lock(lease.name, { wait: 0, guard: false }), LockHeld)
  await steal(lease.name)
  await assert.rejects(lease.wrap(() => pool.query('update invoice set paid = true'))(), LeaseLost)
  assert.ok(!(new LockHeld([]) instanceof LeaseLost || new LockHeld([]) instanceof class extends LockHeld {}))
  await second.close()
})

test('on a schema that is too old, a lock names migrate until that has run', async (t) => {
  const database = `old_${process.pid}`
  await other.query(`create database ${database}`)
  const address = url.replace(/\w+$/, database)
  const migrate = async () => {
    const program = startNode(t, ['node_modules/fencegate/dist/program.js', 'migrate', address])
    return [await program.exit, program.output.trim()]
  }
  assert.deepEqual(await migrate(), [0, 'created the schema fencegate'])
  const pool = new pg.Pool({ connectionString: address })
  const locks = new Client(pool)
  await pool.query('drop function fencegate.revision')
  await assert.rejects(locks.lock('old', { guard: false }), /npx fencegate migrate/)
  assert.deepEqual(await migrate(), [0, 'the schema fencegate is up to date'])
  await locks.lock('old', () => undefined)
  await Promise.all([pool.end(), locks.close()])
})

test('Jest loads the package with its default settings', async (t) => {
  const jest = startNode(t, ['node_modules/jest/bin/jest.js', '--rootDir', 'jest', '--config', '{}'])
  assert.equal(await jest.exit, 0, jest.output)
})
