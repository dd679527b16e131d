/** Rows through real gateways. Each result is compared with what the table holds. */
import assert from 'node:assert/strict'
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { createServer, type IncomingMessage } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { text } from 'node:stream/consumers'
import { after, beforeEach, test, type TestContext } from 'node:test'
import { inspect } from 'node:util'
import { runInNewContext } from 'node:vm'
import {
  Client,
  Decimal,
  GatewayError,
  LeaseLost,
  unguarded,
  type Lease,
  type PendingCall,
  type RowTransaction,
} from 'fencegate'
import pg from 'pg'
import { startProxy } from './proxy.js'
import { startServers } from './servers.js'
import { warningsOf } from './setup.js'

const servers = await startServers('etcd', '--tables')
const pool = new pg.Pool({ connectionString: servers.DATABASE_URL })
const locks = new Client(undefined, { gateway: servers.GATEWAY_URL })

const sql = async (text: string) => (await pool.query<unknown[]>({ text, rowMode: 'array' })).rows[0]?.[0]
const count = () => sql('select count(*)::int from invoice')
const revoke = (fence = 'billing') =>
  fetch(`${servers.GATEWAY_URL}/v1/fences/${fence}/lease?force=true`, { method: 'DELETE' })
const insert = (lease: Lease) => lease.table('invoice').insert({})

beforeEach(() => Promise.all([sql('truncate invoice, entry, progress restart identity'), revoke()]))
after(async () => {
  await Promise.all([pool.end(), locks.close()])
  await servers.stop()
})

async function all<Row>(rows: AsyncIterable<Row>): Promise<Row[]> {
  const found = []
  for await (const row of rows) found.push(row)
  return found
}

/** Without one, the connection is closed. */
type Reply = readonly [status: number, body: string] | undefined
type Fault = (forward: () => Promise<Reply>) => Promise<Reply> | Reply

function problem(status: number, name: string, members: object = {}): Reply {
  return [status, JSON.stringify({ type: `urn:fencegate:problem:${name}`, ...members })]
}

/** Applies one fault to each request for a table, until none is left. */
async function startFaultyProxy(t: TestContext, ...faults: Fault[]) {
  const credentials: unknown[] = []
  const reply = async (request: IncomingMessage): Promise<Reply> => {
    const { method = '', url = '' } = request
    const { authorization, ...headers } = request.headers as Record<string, string>
    const body = (await text(request)) || null
    const forward = async () => {
      const response = await fetch(servers.GATEWAY_URL + url, { method, headers, body })
      return [response.status, await response.text()] as const
    }
    if (!url.includes('/tables/')) return forward()
    credentials.push(authorization)
    return (faults.shift() ?? forward)(forward)
  }
  const server = createServer((request, response) => {
    void reply(request).then((sent) =>
      sent ? response.writeHead(sent[0], { Connection: 'close' }).end(sent[1]) : response.destroy(),
    )
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  t.after(() => server.close())
  return { gateway: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, credentials, server }
}

for (const example of [0, 1]) {
  test(`example ${example + 1} of the manual`, async () => {
    await sql('insert into invoice (id) values (7)')
    const page = await readFile(new URL('../../../../docs/clients/rows.md', import.meta.url), 'utf8')
    const code = [...page.matchAll(/```ts\n(.*?)```/gs)][example]?.[1]
    await runInNewContext(`(async () => {${code}})()`, { Client, url: servers.GATEWAY_URL })
    assert.equal(await sql('select paid from invoice'), true)
  })
}

test('writes of one row', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table<{ id: number; amount: Decimal; paid: boolean }>('invoice')
  const { key, version: ifMatch } = await invoices.insert({ amount: 5 })
  const paid = await invoices.patch(key, { paid: true }, { ifMatch, returning: true })
  assert.deepEqual(paid, { key: '1', ...(await invoices.getVersioned(1)) })
  const outdated = { problem: 'version-mismatch' }
  await assert.rejects(invoices.patch(1, { paid: false }, { ifMatch }), outdated)
  await assert.rejects(invoices.put(1, {}, { ifAbsent: true }), outdated)
  await assert.rejects(invoices.delete(1, { ifMatch }), outdated)
  await assert.rejects(invoices.delete(1, { if_match: ifMatch } as object), /no option "if_match"/)
  await assert.rejects(
    invoices.patch(1, { paid: 'soon' }),
    (error) => error instanceof GatewayError && error.details['column'] === 'paid',
  )
  assert.equal(await sql('select paid from invoice'), true)
  await invoices.put(1, { amount: '6.50' })
  assert.equal(await sql('select paid from invoice'), false)
  assert.deepEqual(await lease.call('pay', { id: 1 }), new Decimal('6.50'))
  assert.equal(await lease.call('pay', { id: 2 }), null)
  await invoices.delete(1)
  assert.deepEqual([await invoices.get(1), await count()], [undefined, 0])
  await assert.rejects(lease.table('invoices').get(1), { problem: 'table-not-found' })
  assert.ok(!inspect(invoices, { showHidden: true }).includes(lease.token))
})

test('values keep their digits', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table('invoice')
  const id = 2n ** 63n - 1n
  const amount = new Decimal('12345678901234567890123456789012.10')
  const details = { rate: new Decimal('1.10'), text: 'ü "1.10" $1 \\', list: [-(10n ** 30n), 7, null] }
  await invoices.put(id, { amount, details, scan: Buffer.from([0, 255]), due: new Date(0) })
  const stored = await sql(
    "select concat_ws(' ', id, amount, scan, details -> 'rate', due = 'epoch') from invoice",
  )
  assert.equal(stored, `${id} ${amount.text} \\x00ff 1.10 t`)
  const { row, version } = (await invoices.getVersioned(id)) ?? assert.fail()
  assert.deepEqual([row['id'], row['amount'], row['details']], [id, amount, details])
  assert.equal((await invoices.put(id, row)).version, version)
  await invoices.patch(id, { amount: NaN, details: '"'.repeat(400_000) })
  assert.equal((await invoices.get(id))?.['amount'], 'NaN')
  await assert.rejects(invoices.patch(id, { due: new Date(NaN) }), RangeError)
  assert.throws(() => new Decimal('1,"paid":true'), TypeError)
})

test('a copy of a JSON column keeps its fractions', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table<{ amount: Decimal; details: object }>('invoice')
  const details = { at: { lat: 52.5 }, list: [-0.1, 1.25e-7, 5e-324], text: '[{' }
  const { version } = await invoices.put(1, { amount: 52.5, details })
  for (const row of [await invoices.get(1), ...(await all(invoices.list()))]) {
    assert.deepEqual([row?.amount, row?.details], [new Decimal('52.5'), details])
    assert.equal((await invoices.patch(1, { details: structuredClone(row?.details ?? {}) })).version, version)
  }
  const inexact = ['0.10000000000000001', '2.0'].map((digits) => new Decimal(digits))
  assert.deepEqual((await invoices.patch(1, { details: inexact }, { returning: true })).row?.details, inexact)
})

test('alwaysDecimal reads the fractions inside a column as Decimal, too', async (t) => {
  const exact = new Client(undefined, { gateway: servers.GATEWAY_URL, alwaysDecimal: true })
  t.after(() => exact.close())
  await using lease = await exact.lock('billing')
  const invoices = lease.table('invoice')
  const { row } = await invoices.put(1, { details: { at: [52.5, 7] } }, { returning: true })
  for (const each of [row, await invoices.get(1), ...(await all(invoices.list()))]) {
    assert.deepEqual(each?.['details'], { at: [new Decimal('52.5'), 7] })
  }
})

test('keys and filters stay text', async () => {
  await using lease = await locks.lock('billing')
  const entries = lease.table<{ name: string; order: number }>('entry')
  const names = ['a/b', 'a+b c', '?x=1&y#', '%2F', 'ü>,"']
  for (const name of names) {
    assert.deepEqual((await entries.insert({ name, order: 1 }, { returning: true })).key, ['billing', name])
    assert.deepEqual(await all(entries.list({ name: `eq.${name}` })), [await entries.get(['billing', name])])
  }
  const listed = await all(entries.list({ order: 'eq.1' }, { pageSize: 1 }))
  assert.deepEqual(listed.map(({ name }) => name).sort(), names.sort())
  for (const key of ['..', '', [], 2 ** 53]) await assert.rejects(entries.delete(key), RangeError)
  await assert.rejects(entries.delete(undefined as never), TypeError)
  for (const name of [undefined, [], false] as never[])
    await assert.rejects(all(entries.list({ name })), TypeError)
})

test('the longest link is followed', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table('invoice')
  await invoices.insertMany([{ reference: 'a' }, { reference: 'b' }])
  const conditions = [`neq.${'x'.repeat(60 * 1024 - 100)}`, `in.(a,b${`,${'x'.repeat(36)}`.repeat(998)})`]
  for (const reference of conditions) {
    const listed = await all(invoices.list({ reference }, { select: 'id', pageSize: 1 }))
    assert.deepEqual(listed, [{ id: 1 }, { id: 2 }])
  }
})

test('many rows', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table('invoice')
  assert.deepEqual(await invoices.insertMany(Array(150).fill({})), { inserted: 150, updated: 0 })
  assert.equal((await all(invoices.list())).length, 150)
  assert.deepEqual(await all(invoices.list({ id: ['gt.1', 'lt.3'] }, { select: 'id' })), [{ id: 2 }])
  assert.deepEqual(await invoices.upsertMany([{ id: 1, paid: true }, { id: 200 }]), {
    inserted: 1,
    updated: 1,
  })
  const { rows } = await invoices.upsertMany([{ id: 1, amount: 3 }], { returning: true })
  assert.equal(rows?.[0]?.['paid'], true)
  await assert.rejects(invoices.insertMany([{ id: 201 }, { id: 1 }]), { problem: 'row-refused' })
  await assert.rejects(invoices.insertMany(Array(300).fill({ details: 'x'.repeat(100_000) })), {
    problem: 'body-too-large',
  })
  assert.equal(await count(), 151)
})

test('an upsert by a unique column, and ordered pages', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table<{ reference: string; amount: number }>('invoice')
  const row = (reference: string, amount: number) => ({ reference, amount })
  await invoices.insertMany([row('a/+', 1), row('b&', 2)])
  await invoices.upsertMany([row('b&', 3)], { onConflict: 'reference' })
  await invoices.upsertMany([row('a/+', 9), row('c', 3)], { onConflict: 'reference', ignoreDuplicates: true })
  const options = { select: 'reference,amount', order: 'amount.desc,reference', pageSize: 1 }
  assert.deepEqual(await all(invoices.list({}, options)), [row('b&', 3), row('c', 3), row('a/+', 1)])
})

test('a transaction under two fences', async () => {
  await using lease = await locks.lock(['billing', 'ledger'])
  const billing = { fence: 'billing' }
  assert.throws(() => lease.table('invoice'), /must name one of the locks/)
  const failing = lease.transaction((transaction) => {
    transaction.insert('invoice', {}, billing)
    transaction.patch('invoice', 99, { paid: true }, billing)
  })
  await assert.rejects(failing, { problem: 'row-not-found' })
  assert.equal(await count(), 0)
  let ended: RowTransaction | undefined
  const results = await lease.transaction((transaction) => {
    transaction.put('invoice', 7, {}, { ...billing, ifAbsent: true })
    transaction.put('entry', ['ledger', '..'], {}, { fence: 'ledger' })
    transaction.delete('invoice', 8, billing)
    ended = transaction
  })
  assert.deepEqual(
    results.map(({ key }) => key),
    ['7', ['ledger', '..'], '8'],
  )
  assert.equal(await sql('select count(*)::int from invoice, entry'), 1)
  assert.throws(() => ended?.insert('invoice', {}, billing), /would never be sent/)
})

test('a job is done only if its transaction commits', async () => {
  const run = (step: unknown) =>
    locks.onceFor('nightly', '2026-01-02', async (lease) => {
      const committed = lease.transaction((transaction) => {
        transaction.insert('progress', { step })
        transaction.complete()
      })
      await committed.catch(() => undefined)
    })
  await assert.rejects(run('invalid'), /did not commit/)
  assert.ok((await run(1)).ran)
  assert.equal((await run(2)).reason, 'done')
  assert.deepEqual(await sql('select array_agg(step) from progress'), [1])
})

test('a second complete writes nothing', async () => {
  const run = locks.onceFor('monthly', '2026-01-01', { exactlyOnce: true }, async (lease) => {
    for (const step of [1, 2]) {
      await lease.transaction((transaction) => {
        transaction.insert('progress', { step })
        transaction.complete()
      })
    }
  })
  await assert.rejects(run, { name: 'AlreadyCompleted' })
  assert.deepEqual(await sql('select array_agg(step) from progress'), [1])
})

async function payAndComplete(lease: Lease, id: unknown = 7) {
  let paid: PendingCall | undefined
  const written = await lease.transaction((transaction) => {
    transaction.insert('invoice', { id: 7, amount: 52.5 }, { fence: 'billing' })
    paid = transaction.call('pay', { id }, { fence: 'billing' })
    assert.throws(() => paid?.result, /has no result/)
    transaction.complete()
  })
  return [paid?.result, written.map(({ key }) => key)]
}

for (const owner of ['job', 'tenant'] as const) {
  test(`the ${owner}'s transaction completes the job with the tenant's writes`, async () => {
    const name = randomUUID()
    const run = (id: unknown, exactlyOnce: boolean) =>
      locks.onceFor(name, '2026-01', { exactlyOnce }, (job) =>
        locks.lock('billing', (tenant) => payAndComplete({ job, tenant }[owner], id).catch(String)),
      )
    await assert.rejects(run('invalid', false), /did not commit/)
    assert.equal(await count(), 0)
    assert.deepEqual((await run(7, true)).value, [new Decimal('52.5'), ['7']])
    assert.deepEqual(await sql('select array_agg(paid) from invoice'), [true])
  })

  test(`an inner lock that is lost after the ${owner}'s complete does not fail the job`, async () => {
    const { ran } = await locks.onceFor(randomUUID(), '2026-01', { exactlyOnce: true }, (job) =>
      locks.lock('billing', async (tenant) => {
        await payAndComplete({ job, tenant }[owner])
        await revoke()
      }),
    )
    assert.deepEqual([ran, await count()], [true, 1])
  })

  for (const stale of ['job', 'tenant'] as const) {
    test(`the ${stale}'s stale token in the ${owner}'s transaction ends only its own lease`, async () => {
      const name = randomUUID()
      let lost: boolean[] = []
      const run = locks.onceFor(name, '2026-01', (job) =>
        locks.lock('billing', async (tenant) => {
          const leases = { job, tenant }
          await revoke(leases[stale].name)
          await payAndComplete(leases[owner]).finally(
            () => (lost = [job.signal.aborted, tenant.signal.aborted]),
          )
        }),
      )
      await assert.rejects(run, LeaseLost)
      assert.deepEqual([lost, await count()], [[stale === 'job', stale === 'tenant'], 0])
      assert.ok((await locks.onceFor(name, '2026-01', { wait: 60_000 }, () => {})).ran)
    })
  }
}

test('a lock around a completed job reports its loss', async () => {
  const run = locks.lock('billing', async (tenant) => {
    await locks.onceFor(randomUUID(), '2026-01', () => payAndComplete(tenant))
    await revoke()
  })
  await assert.rejects(run, LeaseLost)
})

test('a transaction does not need an unused lock', async () => {
  const run = locks.lock('billing', async () => {
    await revoke()
    await locks.lock('inner', (inner) => inner.transaction((each) => each.insert('progress', {})))
  })
  await assert.rejects(run, LeaseLost)
  assert.deepEqual(await sql('select array_agg(fence) from progress'), ['inner'])
})

test('a transaction uses no lock of another client', async () => {
  const other = new Client(undefined, { gateway: servers.GATEWAY_URL })
  const run = other.lock('billing', () => locks.lock('inner', (inner) => payAndComplete(inner)))
  await assert.rejects(run, /must name one of the locks/)
})

for (const [owner, completed] of [
  ['outer', 'outer'],
  ['tenant', 'inner'],
] as const) {
  test(`the ${owner} lease's transaction completes the ${completed} job`, async () => {
    const run = (job: string, work: (lease: Lease) => unknown) =>
      locks.onceFor(`${owner}:${job}`, '2026-01', work)
    const work = (outer: Lease) =>
      locks.lock('billing', async (tenant) => {
        await payAndComplete({ outer, tenant }[owner])
        throw new Error('after the commit')
      })
    await assert.rejects(
      run('outer', (outer) => run('inner', () => work(outer))),
      /after the commit/,
    )
    for (const job of ['outer', 'inner']) assert.equal((await run(job, () => {})).ran, job !== completed)
  })
}

test('a stale holder reads and writes nothing', async () => {
  await using lease = await locks.lock('billing')
  const invoices = lease.table('invoice')
  await invoices.insert({})
  await revoke()
  for (const request of [
    () => invoices.insert({}),
    () => invoices.put(1, { paid: true }),
    () => invoices.patch(1, { paid: true }),
    () => invoices.delete(1),
    () => invoices.upsertMany([{ id: 2 }]),
    () => lease.call('pay', { id: 1 }),
    () => lease.transaction((transaction) => transaction.delete('invoice', 1)),
    () => invoices.get(1),
    () => all(invoices.list()),
  ]) {
    await assert.rejects(request, LeaseLost)
    assert.ok(lease.signal.aborted)
  }
  assert.deepEqual(await sql('select array_agg(paid) from invoice'), [false])
})

test('a lost response is retried at the next gateway', async (t) => {
  const proxy = await startProxy(t, servers.GATEWAY_URL)
  proxy.cutAfter('/tables/')
  const client = new Client(undefined, { gateway: [proxy.url, servers.OTHER_GATEWAY_URL] })
  assert.deepEqual([(await client.lock('billing', insert)).key, await count()], ['1', 1])
})

for (const hasCommitted of [true, false]) {
  test(`a retry after a takeover tells the outcome: ${hasCommitted ? 'written' : 'not written'}`, async (t) => {
    const { gateway } = await startFaultyProxy(t, async (forward) => {
      if (hasCommitted) await forward()
      await revoke()
      return undefined
    })
    await using lease = await new Client(undefined, { gateway }).lock('billing')
    await (hasCommitted ? insert(lease) : assert.rejects(insert(lease), LeaseLost))
    assert.equal(await count(), Number(hasCommitted))
  })
}

const DOUBTS: [Reply, boolean][] = [
  [undefined, true],
  [[504, 'timeout'], true],
  [[502, '{"type": "about:blank"}'], true],
  [[201, '{"key'], true],
  [problem(503, 'outcome-unknown'), true],
  [problem(503, 'outcome-unknown', { may_still_commit: false }), false],
]
for (const [reply, mayStillCommit] of DOUBTS) {
  test(`neither a later error nor the lost lock denies the write: ${String(reply)}`, async (t) => {
    const commit: Fault = async (forward) => {
      await forward()
      await revoke()
      return reply
    }
    const { gateway } = await startFaultyProxy(t, commit, () => problem(401, 'unauthenticated'))
    await assert.rejects(new Client(undefined, { gateway }).lock('billing', insert), {
      name: 'OutcomeUnknown',
      mayStillCommit,
    })
    assert.equal(await count(), 1)
  })
}

test('a write without a connection is not in doubt', async (t) => {
  const { gateway, server } = await startFaultyProxy(t)
  await using lease = await new Client(undefined, { gateway }).lock('billing', { ttl: 2000 })
  await once(server.close(), 'close')
  await assert.rejects(insert(lease), LeaseLost)
})

test('a write in doubt keeps its credential', async (t) => {
  const { gateway, credentials } = await startFaultyProxy(
    t,
    () => problem(503, 'draining', { retryable: true }),
    () => problem(409, 'token-not-renewed'),
    (forward) => forward().then(() => undefined),
  )
  await new Client(undefined, { gateway, apiKey: () => Promise.resolve(randomUUID()) }).lock(
    'billing',
    insert,
  )
  assert.deepEqual(
    credentials.map((key) => credentials.indexOf(key)),
    [0, 1, 2, 2],
  )
  assert.equal(await count(), 1)
})

test('the file with the key is read again', async (t) => {
  const { gateway, credentials } = await startFaultyProxy(t)
  const folder = await mkdtemp(join(tmpdir(), 'fencegate-'))
  t.after(() => rm(folder, { recursive: true }))
  const apiKeyFile = join(folder, 'key')
  assert.throws(() => new Client(undefined, { gateway, apiKeyFile }), { code: 'ENOENT' })
  await writeFile(apiKeyFile, 'first\n')
  const client = new Client(undefined, { gateway, apiKeyFile })
  await client.lock('billing', async (lease) => {
    await insert(lease)
    await writeFile(apiKeyFile, 'second\n')
    await insert(lease)
  })
  assert.deepEqual(credentials, ['Bearer first', 'Bearer second'])
  await writeFile(apiKeyFile, '')
  await assert.rejects(client.lock('billing', { wait: 0 }), /could not get a credential from the file/)
})

test("a client without a database warns once that its lease does not guard another's pool", async (t) => {
  const warnings = warningsOf(t)
  const guarded = new pg.Pool({ connectionString: servers.DATABASE_URL })
  const second = new Client(guarded)
  t.after(() => Promise.all([guarded.end(), second.close()]))
  const query = () => guarded.query('select 1')
  await locks.lock('billing', async (lease) => {
    await unguarded(query)
    await second.adopt(lease.name, lease.token, query)
  })
  assert.equal(warnings.join(), '')
  await locks.lock('billing', () => query().then(query))
  assert.match(warnings.join('\n'), /^a lock from a client without a database does not guard.*$/)
})

test('a client reads without a lease', async () => {
  await locks.lock('billing', insert)
  const invoices = locks.table('invoice', { fence: 'billing' })
  assert.deepEqual([(await all(invoices.list())).length, await invoices.get(2)], [1, undefined])
  await assert.rejects(invoices.delete(1), /needs a lease/)
  assert.throws(() => locks.table('invoice', undefined as never), /needs the name of a fence/)
  assert.throws(() => new Client(new pg.Pool()).table('invoice', { fence: 'billing' }), /needs a gateway/)
  assert.equal(await count(), 1)
})

test('writes leave a frozen gateway when the renewals do', async (t) => {
  const proxy = await startProxy(t, servers.GATEWAY_URL)
  const client = new Client(undefined, { gateway: [proxy.url, servers.GATEWAY_URL] })
  t.after(() => client.close())
  await client.lock('billing', { ttl: 6000 }, async (lease) => {
    proxy.swallowAll()
    const began = Date.now()
    // More than have a connection at a time.
    await Promise.all(Array.from({ length: 20 }, () => insert(lease)))
    assert.ok(Date.now() - began < 20_000)
  })
  assert.equal(await count(), 20)
})
