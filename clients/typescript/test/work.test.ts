/** Work that is no function, and work that a function returns instead of doing it. */
import assert from 'node:assert/strict'
import { Readable } from 'node:stream'
import { after, beforeEach, test } from 'node:test'
import { setImmediate } from 'node:timers/promises'
import { drizzle } from 'drizzle-orm/node-postgres'
import { Client, LeaseLost, type Lease } from 'fencegate'
import knex from 'knex'
import pg from 'pg'
import { of } from 'rxjs'
import { fence, isPaid, one, other, startProgram, steal, url, warningsOf } from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close()]))
beforeEach(() => other.query('update invoice set paid = false'))

const pay = (id: number) => pool.query('update invoice set paid = true where id = $1', [id])

async function* payments() {
  yield await pay(1)
  yield await pay(2)
}

const CALLS = {
  lock: (name, work) => locks.lock(name, work),
  'lock with options': (name, work) => locks.lock(name, {}, work),
  once: (name, work) => locks.once(name, 3_600_000, work),
  onceFor: (name, work) => locks.onceFor(name, '2026-01-01', work),
  lead: (name, work) => locks.lead(name, work),
  take: (name, work) => locks.take(name, { number: 1 }, work),
} satisfies Record<string, (name: string, work: () => unknown) => Promise<unknown>>

test('each kind of unfinished work gets one warning, and ordinary results get none', async (t) => {
  const warnings = warningsOf(t)
  for (const value of [null, [], [{ id: 1 }], new Map().keys(), Buffer.alloc(1), Readable.from([]).destroy()])
    assert.equal(await locks.lock(fence(), () => value), value)
  for (let round = 0; round < 2; round++) {
    await CALLS.onceFor(fence(), () => payments())
    await CALLS.lock(fence(), () => Readable.from([1]))
    await CALLS.lead(fence(), () => of(1))
    await CALLS.take(fence(), () => [Promise.resolve()])
  }
  assert.deepEqual(
    warnings.map((text) => /returned (.*?),/.exec(text)?.[1]),
    ['a generator', 'a stream', 'an observable', 'an array of promises or queries'],
  )
})

for (const [call, run] of Object.entries(CALLS)) {
  test(`${call} acquires nothing for work that cannot run under the lock`, async () => {
    const name = fence()
    for (const work of [Promise.resolve(), payments()])
      await assert.rejects(run(name, work as never), /TypeError: the work must be a function/)
    for (const work of [payments, payments.bind(null), function* () {}])
      await assert.rejects(run(name, work), /TypeError: a generator would run without the lock/)
    assert.equal(await one('select count(*)::int from fencegate.fences where name = $1', [name]), 0)
    await run(name, () => pay(1))
    assert.equal(await isPaid(1), true)
  })
}

for (const call of ['once', 'onceFor'] as const) {
  test(`${call} waits for an array of promises`, async () => {
    const payLater = (id: number) => one('select pg_sleep(0.1)').then(() => pay(id))
    const { value } = await CALLS[call](fence(), () => [undefined, payLater(1), payLater(2)])
    assert.deepEqual([await isPaid(1), await isPaid(2)], [true, true])
    assert.equal((await Promise.all(value as unknown[])).length, 3)
  })
}

test('a job with a rejected promise in its array fails after the others, and stays due', async () => {
  const name = fence()
  const job = () => [Promise.reject(new Error('declined')), setImmediate().then(() => pay(1))]
  await assert.rejects(CALLS.onceFor(name, job), /declined/)
  assert.equal(await isPaid(1), true)
  assert.equal((await CALLS.onceFor(name, () => undefined)).ran, true)
})

for (const call of ['once', 'onceFor'] as const) {
  test(`${call} does not repeat the queries that its work has awaited and returned`, async () => {
    const db = knex({ client: 'pg', connectionPool: pool })
    const toggles = [
      db.raw('update invoice set paid = not paid where id = 1'),
      drizzle(pool).execute('update invoice set paid = not paid where id = 2'),
    ]
    const { value } = await CALLS[call](fence(), () => Promise.all(toggles).then(() => toggles))
    assert.deepEqual([await isPaid(1), await isPaid(2)], [true, true])
    assert.equal(value, toggles)
  })
}

test('a job waits for the promises in its array, and only warns of lazy queries', async (t) => {
  const source = `
    import vm from 'node:vm'
    import postgres from 'postgres'
    const query = postgres(process.env.DATABASE_URL)\`select 1\`
    const start = () => console.log('started')
    const ofOtherRealm = vm.runInNewContext('async (wait) => { await wait() }')
    await locks.onceFor('${fence()}', '2026-01-01', () => [
      ofOtherRealm(() => sleep(100).then(() => pool.query('update invoice set paid = true where id = 1'))),
      query,
      { then: (resolve) => resolve(start()) },
      Object.assign(Promise.resolve(), { then: (resolve) => resolve(start()) }),
    ])
    if (query.executed) start()
    await sleep(0)
    process.exit()`
  const program = startProgram(t, source)
  assert.equal(await program.exit, 0, program.output)
  assert.doesNotMatch(program.output, /started/)
  assert.match(program.output, /has returned an array of promises or queries/)
  assert.equal(await isPaid(1), true)
})

test('adopt, wrap and route check their function, too', async () => {
  await using lease = await locks.lock(fence(), { guard: false })
  const promise = Promise.resolve() as never
  await assert.rejects(locks.adopt(lease.name, lease.token, promise), /must be a function/)
  const adopt = locks.adopt.bind(locks) as (...values: unknown[]) => Promise<unknown>
  await assert.rejects(adopt(lease.name, lease.token, { guard: false }, pay), /must be a function/)
  assert.throws(() => lease.wrap(promise), /must be a function/)
  assert.throws(() => locks.route(lease.name, promise), /must be a function/)
  assert.throws(() => locks.route(lease.name, payments), /a generator would run/)
})

const GENERATORS: Record<string, (lease: Lease) => AsyncGenerator | Promise<AsyncGenerator>> = {
  'a wrapped generator function': (lease) => lease.wrap(payments)(),
  'a wrapped function': (lease) => lease.wrap(() => payments())(),
  'a wrapped async function': (lease) => lease.wrap(async () => await Promise.resolve(payments()))(),
  adopt: ({ name, token }) => locks.adopt(name, token, payments),
}

for (const [source, create] of Object.entries(GENERATORS)) {
  test(`the generator of ${source} writes only until a takeover`, async () => {
    await using lease = await locks.lock(fence(), { guard: false })
    const generator = await create(lease)
    await generator.next()
    await steal(lease.name)
    await assert.rejects(generator.next(), LeaseLost)
    assert.deepEqual([await isPaid(1), await isPaid(2)], [true, false])
  })
}

test('a wrapped generator function writes nothing after the release', async () => {
  const generator = await locks.lock(fence(), (lease) => lease.wrap(payments)())
  await assert.rejects(generator.next(), LeaseLost)
  assert.equal(await isPaid(1), false)
})

test('a wrapped generator stays under the lock of the code that iterates it', async () => {
  await using lease = await locks.lock(fence(), { guard: false })
  const generator = lease.wrap(payments)()
  await assert.rejects(
    locks.lock(fence(), ({ name }) => steal(name).then(() => generator.next())),
    LeaseLost,
  )
  assert.equal(await isPaid(1), false)
})

test('work may return a generator that is meant to follow the lock', async () => {
  const claim = async () => await pay(3).then(payments)
  for (const generator of [
    await locks.lock(fence(), claim),
    await locks.lock(fence(), (lease) => lease.wrap(claim)()),
    (await locks.onceFor(fence(), '2026-01-01', claim)).value,
  ]) {
    assert.equal((await generator?.next())?.value?.rowCount, 1)
  }
})

test('a decorator that iterates a generator function may look like one', async () => {
  const decorated = () => Readable.from(payments()).toArray()
  Object.setPrototypeOf(decorated, Object.getPrototypeOf(payments) as object)
  await locks.lock(fence(), decorated)
  assert.equal(await isPaid(2), true)
})

test('wrap returns the very promise of its function', async () => {
  await using lease = await locks.lock(fence(), { guard: false })
  const promise = Promise.resolve()
  assert.equal(lease.wrap(() => promise)(), promise)
})
