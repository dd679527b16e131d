/** Fleets of workers. clients/behaviour/sharing.txt has the rules that all clients share. */
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { after, describe, test, type TestContext } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client, LeaseLost, type Lease, type SharedNames, type ShareOptions } from 'fencegate'
import pg from 'pg'
import { startProxy } from './proxy.js'
import { startServers } from './servers.js'
import { fence, startNode, until, url, warningsOf } from './setup.js'

const [etcd, zookeeper] = await Promise.all([startServers('etcd'), startServers('zookeeper')])
after(() => Promise.all([etcd.stop(), zookeeper.stop()]))

interface Servers {
  DATABASE_URL: string
  GATEWAY_URL?: string
}

const LONG_TTL = 600_000
const SHORT_TTL = 4000
const services: Record<string, Servers> = { Postgres: { DATABASE_URL: url }, etcd, ZooKeeper: zookeeper }
const stopOf = async ({ signal }: Lease) => signal.aborted || once(signal, 'abort')

/** A group with a table of its own, to which each step adds a row. */
async function startFleet(t: TestContext, servers: Servers, size: number) {
  const group = `fleet_${fence().replaceAll('-', '')}`
  const names = Array.from({ length: size }, (_, n) => `${group}:${n}`)
  const observer = new pg.Pool({ connectionString: servers.DATABASE_URL, max: 1 })
  const rows = async <Row extends object>(text: string, ...values: unknown[]) =>
    (await observer.query<Row>(text, values)).rows
  await rows(`create table ${group} (name text, value int, is_last boolean)`)
  const stops: (() => Promise<unknown>)[] = []
  t.after(() => Promise.all(stops.map((stop) => stop())).then(() => observer.end()))

  const owners = () =>
    rows<{ name: string; label: string; number: string }>(
      'select name, label, number from fencegate.fences where held and name = any ($1) order by name',
      names,
    )

  /** Waits until these workers own all of the first `total` names, in even shares. */
  async function untilEven(labels: string[], total = size): Promise<void> {
    // Spares the 15 seconds in which a new member does not count.
    const age = `update fencegate.current_token set granted_at = granted_at - interval '1 min'
      where starts_with(name, $1) and granted_at > now() - interval '15 s'`
    await until(async () => {
      await rows(age, `${group}.slot-`)
      const all = await owners()
      const counts = labels.map((label) => all.filter((owner) => owner.label === label).length)
      const sum = counts.reduce((a, b) => a + b)
      return all.length === total && sum === total && Math.max(...counts) - Math.min(...counts) <= 1
    })
  }

  type Work = (lease: Lease, step: (isLast?: boolean) => Promise<unknown>) => Promise<unknown>
  const waits: Work = (lease, step) =>
    step()
      .then(() => stopOf(lease))
      .then(() => step(true))

  function join(
    label: string,
    work = waits,
    options: ShareOptions & { names?: SharedNames; servers?: Servers } = {},
  ) {
    const { names: given = names, servers: own = servers, ...rest } = options
    const pool = new pg.Pool({ connectionString: own.DATABASE_URL, max: 2 })
    const locks = new Client(pool, { gateway: own.GATEWAY_URL })
    const controller = new AbortController()
    const done = locks.share(
      group,
      given,
      { ttl: LONG_TTL, label, signal: controller.signal, ...rest },
      (lease) =>
        work(lease, (isLast = false) =>
          pool.query(`insert into ${group} values ($1, 0, $2)`, [lease.name, isLast]),
        ),
    )
    const stop = () => (controller.abort(), done)
    stops.push(() => stop().then(() => Promise.all([pool.end(), locks.close()])))
    return { stop, locks }
  }

  const steps = async (name: string | undefined) =>
    (await rows(`select from ${group} where name = $1`, name)).length
  const failures = async () =>
    (
      await rows<{ fence: string }>(
        "select fence from fencegate.history where starts_with(fence, $1) and outcome = 'failed'",
        group,
      )
    ).map((row) => row.fence)
  return { group, names, rows, owners, untilEven, waits, join, steps, failures }
}

describe('share', { concurrency: true }, () => {
  for (const [service, servers] of Object.entries(services)) {
    test(`${service}: joins and exits move few fences, each after its last step`, async (t) => {
      const warnings = warningsOf(t)
      const fleet = await startFleet(t, servers, 6)
      const first = fleet.join('a')
      await fleet.untilEven(['a'])
      fleet.join('b')
      await fleet.untilEven(['a', 'b'])
      fleet.join('c')
      await fleet.untilEven(['a', 'b', 'c'])
      await first.stop()
      await fleet.untilEven(['b', 'c'])
      const lastSteps = await fleet.rows(`select from ${fleet.group} where is_last`)
      assert.equal(lastSteps.length, 3 + 2 + 2)
      assert.deepEqual(
        [await fleet.failures(), warnings.filter((text) => text.includes(fleet.group))],
        [[], []],
      )
    })
  }

  for (const [service, servers] of Object.entries(services).slice(0, 2)) {
    test(`${service}: no step is doubled when workers die or stall`, async (t) => {
      const fleet = await startFleet(t, servers, 3)
      // A step reads a counter, and later writes the next value. A line of input stalls it in between.
      const source = `import { Client } from 'fencegate'
        import pg from 'pg'
        const { DATABASE_URL, GATEWAY_URL, LABEL } = process.env
        const pool = new pg.Pool({ connectionString: DATABASE_URL })
        const locks = new Client(pool, { gateway: GATEWAY_URL })
        let stalls = false
        process.stdin.on('data', () => (stalls = true))
        const options = { ttl: ${SHORT_TTL}, label: LABEL }
        await locks.share('${fleet.group}', ${JSON.stringify(fleet.names)}, options, async ({ name }) => {
          const { rowCount } = await pool.query('select from ${fleet.group} where name = $1', [name])
          if (stalls) process.kill(process.pid, 'SIGSTOP')
          stalls = false
          await pool.query('insert into ${fleet.group} values ($1, $2)', [name, rowCount])
        })`
      const { DATABASE_URL, GATEWAY_URL } = servers
      const start = (LABEL: string) =>
        startNode(t, ['--input-type=module', '-e', source], {
          DATABASE_URL,
          LABEL,
          ...(GATEWAY_URL && { GATEWAY_URL }),
        })
      const [dead, stalled, survivor] = [start('dead'), start('stalled'), start('survivor')]
      await fleet.untilEven(['dead', 'stalled', 'survivor'])
      dead.process.kill('SIGKILL')
      stalled.process.stdin.write('\n')
      await fleet.untilEven(['survivor'])
      stalled.process.kill('SIGCONT')
      await until(() => /the work for .* was interrupted: LeaseLost/.test(stalled.output))
      await fleet.untilEven(['stalled', 'survivor'])
      for (const { process } of [stalled, survivor]) process.kill('SIGKILL')
      assert.deepEqual(
        await fleet.rows(`select name from ${fleet.group} group by name, value having count(*) > 1`),
        [],
      )
    })

    test(`${service}: a queued job gets a fence after a forced release, and gives it back`, async (t) => {
      const fleet = await startFleet(t, servers, 2)
      const [name = ''] = fleet.names
      const { locks } = fleet.join('a', fleet.waits, { ttl: 3 * SHORT_TTL })
      await fleet.untilEven(['a'])
      const [, untouched] = await fleet.owners()
      const other = new Client(new pg.Pool({ connectionString: servers.DATABASE_URL }), {
        gateway: servers.GATEWAY_URL,
      })
      t.after(() => other.close())
      const job = other.lock(name, { label: 'job' }, () => locks.holder(name))
      await until(async () => (await fleet.steps(name)) > 0)
      await fleet.rows('select fencegate.force_release($1)', name)
      assert.equal((await job)?.label, 'job')
      await fleet.untilEven(['a'])
      assert.deepEqual((await fleet.owners())[1], untouched)
    })

    test(`${service}: an outage moves no fence, and gets one warning`, async (t) => {
      const warnings = warningsOf(t)
      const fleet = await startFleet(t, servers, 2)
      const proxy = await startProxy(t, servers.GATEWAY_URL ?? servers.DATABASE_URL)
      let polls = 0
      const names = () => (polls++, fleet.names)
      fleet.join('a', stopOf, {
        names,
        servers: { ...servers, [servers.GATEWAY_URL ? 'GATEWAY_URL' : 'DATABASE_URL']: proxy.url },
      })
      await fleet.untilEven(['a'])
      const before = await fleet.owners()
      for (const isCut of [true, false]) {
        proxy.cut(isCut)
        const end = polls + 3
        await until(() => polls >= end)
      }
      assert.deepEqual(await fleet.owners(), before)
      assert.equal(warnings.filter((text) => text.includes(`balance the group "${fleet.group}"`)).length, 1)
    })
  }

  const postgres = { DATABASE_URL: url }

  test('failing work restarts after a growing pause, beside work that returns', async (t) => {
    const warnings = warningsOf(t)
    const fleet = await startFleet(t, postgres, 2)
    const [failing, returning] = fleet.names
    const tokens = new Set<string>()
    fleet.join('a', async (lease, step) => {
      // As if the tenant's own Postgres was starting.
      if (lease.name === failing) throw Object.assign(new Error('the tenant is down'), { code: '57P03' })
      tokens.add(lease.token)
      await step()
    })
    const pauses = () =>
      warnings
        .filter((text) => text.includes(fleet.group))
        .map((text) => /restarts in (\d+) ms/.exec(text)?.[1])
    await until(async () => pauses().length >= 3 && (await fleet.steps(returning)) >= 2)
    assert.deepEqual(pauses().slice(0, 3), ['1000', '2000', '4000'])
    assert.deepEqual([tokens.size, new Set(await fleet.failures())], [1, new Set([failing])])
  })

  test('a poll during the release of failed work does not cancel its pause', async (t) => {
    const warnings = warningsOf(t)
    const fleet = await startFleet(t, postgres, 1)
    let polls = 0
    const work = async (lease: Lease) => {
      await lease.release({ failed: true })
      const end = polls + 2
      await until(() => polls >= end || lease.signal.aborted)
      throw new Error('the tenant is down')
    }
    fleet.join('a', work, { names: () => (polls++, fleet.names) })
    const warning = () => warnings.find((text) => text.includes(fleet.group))
    await until(warning)
    assert.match(String(warning()), /restarts in 1000 ms/)
  })

  test('work that ignores its stop loses the fence, and delays a stop by only one ttl', async (t) => {
    const fleet = await startFleet(t, postgres, 2)
    const errors: unknown[] = []
    const deaf = fleet.join(
      'deaf',
      async (_lease, step) => {
        try {
          for (;;) await step().then(() => sleep(100))
        } catch (error) {
          errors.push(error)
          await new Promise(() => undefined)
        }
      },
      { ttl: SHORT_TTL },
    )
    await fleet.untilEven(['deaf'])
    fleet.join('b')
    await fleet.untilEven(['deaf', 'b'])
    await deaf.stop()
    await fleet.untilEven(['b'])
    await until(() => errors.length >= 2)
    assert.ok(errors.every((error) => error instanceof LeaseLost))
  })

  test('a stop releases the slot first, and work may let the abort pass', async (t) => {
    const warnings = warningsOf(t)
    const fleet = await startFleet(t, postgres, 2)
    const slots: unknown[] = []
    let running = 0
    const worker = fleet.join('a', async ({ name, signal }) => {
      running++
      try {
        await sleep(LONG_TTL, undefined, { signal })
      } finally {
        slots.push(await worker.locks.holder(`${fleet.group}.slot-1`))
        if (name === fleet.names[0]) signal.throwIfAborted()
      }
    })
    await until(() => running === 2)
    await worker.stop()
    assert.deepEqual([slots, await fleet.owners(), await fleet.failures()], [[undefined, undefined], [], []])
    assert.deepEqual(
      warnings.filter((text) => text.includes(fleet.group)),
      [],
    )
  })

  test('names may change, and the last ones stay if their function fails or hangs', async (t) => {
    const warnings = warningsOf(t)
    const fleet = await startFleet(t, postgres, 3)
    let read: () => Promise<string[]> = () => Promise.resolve([])
    let polls = 0
    const worker = fleet.join('a', fleet.waits, { names: () => (polls++, read()) })
    const untilPolled = (end = polls + 2) => until(() => polls >= end)
    read = () => Promise.resolve([...fleet.names, ...fleet.names])
    await fleet.untilEven(['a'])
    const before = await fleet.owners()
    read = () => Promise.resolve(fleet.names.slice(0, 2))
    await fleet.untilEven(['a'], 2)
    read = () => Promise.reject(new Error('no list'))
    await untilPolled()
    read = () => new Promise(() => undefined)
    await untilPolled(polls + 1)
    assert.deepEqual(await fleet.owners(), before.slice(0, 2))
    assert.equal(warnings.filter((text) => text.includes(fleet.group) && text.includes('no list')).length, 1)
    await worker.stop()
    assert.deepEqual(await fleet.owners(), [])
  })

  test('a member sits out while its names hang', async (t) => {
    const warnings = warningsOf(t)
    const fleet = await startFleet(t, postgres, 1)
    const lists = [fleet.names]
    fleet.join('a', stopOf, { ttl: 1000, names: () => lists.pop() ?? new Promise(() => undefined) })
    await until(() => warnings.some((text) => text.includes(`${fleet.group}" to others: its names are`)))
  })

  test('after maxHold, the work goes on under a new lease', async (t) => {
    const fleet = await startFleet(t, postgres, 1)
    const tokens = new Set<string>()
    fleet.join('a', (lease) => (tokens.add(lease.token), stopOf(lease)), { maxHold: 200 })
    await until(() => tokens.size >= 2)
    const slots = await fleet.rows(
      'select number from fencegate.fences where starts_with(name, $1)',
      `${fleet.group}.slot`,
    )
    assert.deepEqual(slots, [{ number: '1' }])
  })

  test('mistakes are thrown before a slot is taken', async (t) => {
    const locks = new Client(new pg.Pool({ connectionString: url }))
    t.after(() => locks.close())
    const group = fence()
    const never = () => assert.fail('the work ran')
    for (const names of ['tenant:1', [{ id: 1 }], () => undefined])
      await assert.rejects(locks.share(group, names as never, never), TypeError)
    await assert.rejects(
      locks.share(group, () => Promise.reject(new Error('no list')), never),
      /no list/,
    )
    await assert.rejects(locks.share(group, [], never as never, { ttl: 5000 } as never), /pass them before/)
    await assert.rejects(locks.share(group, [], { ttl: 1 }, never), /ttl/)
    await locks.share(group, never, { signal: AbortSignal.abort() }, never)
    assert.equal(await locks.holder(`${group}.slot-1`), undefined)
  })
})
