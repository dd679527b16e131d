/** A transaction that is still open at the end of its lock. */
import assert from 'node:assert/strict'
import { pipeline } from 'node:stream/promises'
import { after, beforeEach, test } from 'node:test'
import { Client, LeaseLost, OutcomeUnknown } from 'fencegate'
import pg from 'pg'
import { from as copyFrom } from 'pg-copy-streams'
import { startProxy } from './proxy.js'
import {
  fence,
  isHeld,
  isPaid,
  one,
  other,
  outcomes,
  startProgram,
  steal,
  until,
  url,
  warningsOf,
} from './setup.js'

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close()]))
beforeEach(() => other.query('update invoice set paid = false'))

const PAY = 'update invoice set paid = true where id = 1'
const IMPORT = 'copy invoice (id) from stdin'

const endOf = (client: pg.PoolClient) => new Promise((resolve) => client.once('end', resolve))

async function begin(): Promise<pg.PoolClient> {
  const client = await pool.connect()
  await client.query('begin')
  return client
}

test('one that has only read goes on, and its end releases the lock', async () => {
  const [name, client] = [fence(), await begin()]
  await locks.lock(name, { ttl: 600_000 }, async () => {
    await client.query('select 1')
    await client.query('savepoint a')
  })
  assert.equal(await isHeld(name), true)
  await client.query('rollback to a')
  await client.query(PAY)
  await client.query('commit').finally(() => client.release())
  await until(async () => !(await isHeld(name)))
  assert.equal(await isPaid(1), true)
})

test('one that has only read keeps the next holder waiting for the ttl at most', async () => {
  const [name, client] = [fence(), await begin()]
  await locks.lock(name, { ttl: 3000 }, () => client.query('select 1'))
  await locks.lock(name, { wait: 60_000 }, () => undefined)
  await assert.rejects(client.query(PAY)).finally(() => client.release(true))
})

test('a program that ends right after the commit leaves no lock', async (t) => {
  for (const ending of ['', 'process.exit(0)', 'await locks.close()']) {
    const name = fence()
    const source = `
      const client = await pool.connect()
      await locks.lock('${name}', { ttl: 600_000 }, () => client.query('begin; select 1'))
      await client.query('commit')
      client.release()
      ${ending}`
    const program = startProgram(t, source)
    assert.deepEqual([await program.exit, program.output], [0, ''])
    await until(async () => !(await isHeld(name)))
  }
})

test('one that has written is rolled back, and the lock throws', async () => {
  const [name, client] = [fence(), await begin()]
  await assert.rejects(
    locks.lock(name, () => client.query(PAY)),
    (error) => /a transaction was still open/.test(String(error)) && !(error instanceof OutcomeUnknown),
  )
  await assert.rejects(client.query('commit')).finally(() => client.release(true))
  assert.deepEqual([await isPaid(1), await isHeld(name)], [false, false])
})

test('one that has failed is no error of the lock', async () => {
  const [name, client] = [fence(), await begin()]
  await locks.lock(name, async () => {
    await client.query(PAY)
    await assert.rejects(client.query('select 1 / 0'))
  })
  assert.equal(await isHeld(name), false)
  await client.query('rollback').finally(() => client.release())
})

test('one that has failed leaves a scheduled time due, unless the job rolls it back', async () => {
  const [name, client] = [fence(), await begin()]
  const run = (end: () => unknown) =>
    locks.onceFor(name, '2026-01-01', async () => {
      await client.query(PAY)
      await client.query('select 1 / 0').catch(end)
    })
  try {
    await assert.rejects(
      run(() => undefined),
      /a transaction was still open/,
    )
    await client.query('rollback and chain')
    assert.equal((await run(() => client.query('rollback'))).ran, true)
  } finally {
    client.release(true)
  }
})

test('one whose snapshot is older than the lock does not lose the lock', async () => {
  const client = await pool.connect()
  await client.query('begin isolation level repeatable read, read only; select 1')
  await locks.lock(fence(), async () => {
    await assert.rejects(client.query('select 1'), /older than the lease/).finally(() => client.release(true))
    await pool.query(PAY)
  })
  assert.equal(await isPaid(1), true)
})

test('one that gave the fence up with a savepoint does not hide a loss', async () => {
  const [name, client] = [fence(), await begin()]
  const late = locks.lock(name, async () => {
    for (const text of ['savepoint a', 'select 1', 'rollback to a']) await client.query(text)
    await steal(name)
  })
  await assert.rejects(late, LeaseLost)
  await client.query('commit').finally(() => client.release())
})

test('one whose connection has broken is an error, unless the program has given it up', async () => {
  const breakAndThen = async (end: (client: pg.PoolClient, name: string) => unknown) => {
    const client = await begin()
    await locks.lock(fence(), async ({ name }) => {
      const hasEnded = endOf(client)
      const { rows } = await client.query<{ pid: number }>(`${PAY} returning pg_backend_pid() pid`)
      await other.query('select pg_terminate_backend($1)', [rows[0]?.pid])
      await hasEnded
      await end(client, name)
    })
  }
  await assert.rejects(
    breakAndThen((client) => client.release()),
    /a transaction was still open/,
  )
  await assert.rejects(
    breakAndThen((client, name) => steal(name).then(() => client.release())),
    LeaseLost,
  )
  await breakAndThen((client) => client.query('rollback').catch(() => client.release()))
  await breakAndThen((client) => client.release(true))
  assert.equal(await isPaid(1), false)
})

const SEEN_WRITES: [statements: string[], isSeen: boolean][] = [
  [['table invoice'], false],
  [[PAY], true],
  [['delete from invoice where false'], false],
  [['insert into invoice values (1) on conflict do nothing'], false],
  [['insert into invoice values (100)'], true],
  [['insert into invoice values (1)'], false],
  [['create table forgotten as select 1'], true],
  [['truncate invoice'], true],
  [['copy invoice to stdout'], false],
  [[IMPORT], true],
  [[`${PAY}; select 1 / 0`], true],
  [['update invoice set paid = false', 'commit and chain', 'select 1'], false],
  [[PAY, 'rollback; begin; select 1'], false],
  [['savepoint a', PAY, 'savepoint b', 'rollback to a'], false],
  [['savepoint a', PAY, 'savepoint b', 'rollback work to savepoint "b"'], true],
  [['savepoint a', PAY, 'savepoint a', 'release a', 'rollback to a'], false],
]

for (const end of ['aborted', 'disconnected']) {
  test(`one that is ${end} fails a job only for a write that was seen`, async () => {
    for (const [statements, isSeen] of SEEN_WRITES) {
      const [name, client] = [fence(), await begin()]
      const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() pid')
      const job = locks.once(name, 600_000, async () => {
        for (const text of statements) {
          if (text === IMPORT) await pipeline(['100\n'], client.query(copyFrom(text)))
          else await client.query(text).catch((error) => assert.match(String(error), /duplicate|by zero/))
        }
        if (end === 'aborted') return assert.rejects(client.query('select 1 / 0'))
        await Promise.all([endOf(client), other.query('select pg_terminate_backend($1)', [rows[0]?.pid])])
      })
      const result = await job.then(() => 'ran', String).finally(() => client.release(true))
      assert.match(result, isSeen ? /a transaction was still open/ : /^ran$/, statements.join('; '))
      await until(async () => !(await isHeld(name)))
      assert.deepEqual([await outcomes(name), await isPaid(1)], [[isSeen ? 'failed' : 'released'], false])
    }
  })
}

test('Postgres finds an open write without a command tag, under each lock of a job', async () => {
  const [names, client] = [[fence(), fence()], await begin()]
  const job = locks.once(names, 600_000, () => client.query(`with paid as (${PAY}) select`))
  await assert.rejects(job, /a transaction was still open/).finally(() => client.release(true))
  for (const name of names) assert.deepEqual(await outcomes(name), ['failed'])
  assert.equal(await isPaid(1), false)
})

test('the timeout for idle transactions fires, and a job that has committed is done', async () => {
  const [name, client] = [fence(), await pool.connect()]
  const job = locks.onceFor(name, 0, async () => {
    await client.query(PAY)
    await client.query('begin')
    const read = client.query("select set_config('idle_in_transaction_session_timeout', $1, true)", ['50'])
    await Promise.all([read, endOf(client)])
  })
  await job.finally(() => client.release(true))
  assert.deepEqual([await outcomes(name), await isPaid(1)], [['released'], true])
})

test('one that Postgres cannot check gets a warning, unless it was seen to write', async (t) => {
  const warnings = warningsOf(t)
  const proxy = await startProxy(t, url)
  const remote = new pg.Pool({ connectionString: url })
  const [reader, writer] = [await remote.connect(), await remote.connect()]
  // For the client's own connections.
  remote.options.connectionString = proxy.url
  const cutOff = new Client(remote)
  t.after(async () => {
    for (const client of [reader, writer]) client.release(true)
    await cutOff.close()
  })
  const run = (client: pg.PoolClient, text: string) => {
    proxy.cut(false)
    return cutOff.lock(fence(), () => client.query(`begin; ${text}`).then(() => proxy.cut(true)))
  }
  await run(reader, 'select 1')
  await until(() => warnings.join().includes('could not check'))
  await assert.rejects(run(writer, PAY), /a transaction was still open/)
})

test('one whose connection breaks in a slow commit has an unknown outcome', async (t) => {
  await other.query(`create table slow (id int);
    create function stall() returns trigger language plpgsql as 'begin perform pg_sleep(3600); end';
    create constraint trigger stall after insert on slow initially deferred
      for each row execute function stall()`)
  t.after(() => other.query('drop table slow; drop function stall'))
  const work = async () => {
    const client = await begin()
    const { rows } = await client.query<{ pid: number }>(
      'insert into slow values (1) returning pg_backend_pid() pid',
    )
    const commit = assert.rejects(client.query('commit'))
    await until(() =>
      one("select wait_event = 'PgSleep' from pg_stat_activity where pid = $1", [rows[0]?.pid]),
    )
    client.connection.stream.destroy()
    await commit.finally(() => client.release(true))
  }
  const isBoth = (error: unknown) => error instanceof TypeError && error instanceof OutcomeUnknown
  await assert.rejects(locks.lock(fence(), work), isBoth)
  await assert.rejects(locks.onceFor(fence(), 0, work), isBoth)
})

for (const isBusy of [true, false]) {
  test(`wrap throws LeaseLost if a slow takeover ends ${isBusy ? 'a busy' : 'an idle'} one`, async (t) => {
    await using lease = await locks.lock(fence(), { ttl: 600_000, guard: false })
    const [client, successor] = [await begin(), await begin()]
    t.after(() => [client, successor].forEach((each) => each.release(true)))
    const send = lease.wrap((text: string) => client.query(text))
    await send(PAY)
    let error: unknown
    const statement = isBusy ? send('select pg_sleep(3600)') : endOf(client).then(() => send(PAY))
    statement.catch((reason: unknown) => (error = reason))
    // The first step of a takeover. The token is replaced only when the holder has reacted to it.
    await successor.query('select fencegate.end_writers(fencegate.token_hash($1))', [lease.token])
    const isWaiting = "select exists (select from pg_locks where locktype = 'advisory' and not granted)"
    await until(() => error ?? one(isWaiting))
    await successor.query('select fencegate.force_release($1)', [lease.name])
    await successor.query('commit')
    await assert.rejects(statement, LeaseLost)
    assert.deepEqual([lease.signal.aborted, await isPaid(1)], [true, false])
  })
}
