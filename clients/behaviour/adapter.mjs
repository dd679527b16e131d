// The TypeScript client for run.py.
import { existsSync, readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'
import { setTimeout } from 'node:timers/promises'
import { AlreadyCompleted, Client, LeaseLost, LockHeld } from '../typescript/dist/index.js'

/** @import { Lease } from '../typescript/dist/index.js' */

// The drivers are where the client's tests have them.
const load = createRequire(new URL('../typescript/test/package.json', import.meta.url))
/** @type {typeof import('pg')} */
const { Client: PgClient, Pool } = load('pg')

const { DATABASE_URL, REDIS_URL, GATEWAY_URL, GATEWAY_API_KEY, GATEWAY_CA } = process.env
const { GUARDED_URL = DATABASE_URL } = process.env
const pool = new Pool({ connectionString: DATABASE_URL })
const tls = GATEWAY_CA ? { ca: readFileSync(GATEWAY_CA) } : undefined
const locks = new Client(pool, { gateway: GATEWAY_URL, apiKey: GATEWAY_API_KEY, tls })

/** @type {Lease} */
let lease
/** @type {import('pg').PoolClient} */
let transaction
/** @type {Set<import('pg').PoolClient>} */
const leftOpen = new Set()
pool.on('release', (_error, client) => leftOpen.delete(client))
/** @type {import('pg').PoolClient | undefined} */
let guardedConnection
/** @type {Promise<string>} */
let endOfLead
/** @type {Promise<string>} */
let endOfCrowd
let lastError = ''
let leaderState = 'stopped'
/** @type {string[]} */
let sharedNames = []
let runningCalls = 0
/** @type {string | undefined} */
let endOfShare
// A leader keeps the process alive until it is told to stop.
const shutdown = new AbortController()
let interruption = new AbortController()
process.on('SIGUSR2', () => interruption.abort())

const HOUR = 3_600_000
const UPDATE = 'update behaviour set value = $1 where fence = any ($2)'

class WorkFailed extends Error {}

/**
 * @param {Lease} lease
 * @param {string} value
 */
async function writeUnder(lease, value, { completes = false, end = 'commit' } = {}) {
  const client = await pool.connect()
  try {
    await client.query('begin')
    await lease.enter(client)
    await client.query(UPDATE, [value, Object.keys(lease.tokens)])
    if (completes) await lease.complete(client)
    await client.query(end)
  } finally {
    // Also ends the transaction after an error.
    client.release(true)
  }
}

/** @param {import('../typescript/dist/index.js').Once<unknown>} result */
function answerToJob({ ran, reason }) {
  lastError = String(reason)
  return ran ? 'ran' : 'skipped'
}

/** @param {Lease} lease */
async function untilStopped({ signal }) {
  // A lease does not keep the process alive.
  while (!signal.aborted) await setTimeout(20, undefined, { signal: interruption.signal })
}

async function untilGoFile() {
  while (!existsSync(String(process.env.GO_FILE))) await setTimeout(20)
}

function hold() {
  console.log('written')
  return untilGoFile()
}

/** @param {string} statement */
function ignoreErrorOf(statement) {
  return transaction.query(statement).catch(() => undefined)
}

/** A lease guards only its client's pool, so that pool opens the connection, as if it had a read replica. */
async function connectToGuardedUrl() {
  pool.options.connectionString = GUARDED_URL
  const client = await pool.connect().finally(() => (pool.options.connectionString = DATABASE_URL))
  client.on('error', () => (guardedConnection = undefined))
  return client
}

/**
 * @param {import('pg').ClientBase} client
 * @param {string} mode
 * @param {string[]} statements
 */
async function runStatements(client, mode, statements) {
  if (mode !== 'autocommit') await client.query('begin')
  try {
    if (mode === 'enter') await lease.enter(client)
    for (const statement of statements) await client.query(statement)
  } finally {
    // Postgres rolls a failed transaction back instead.
    if (mode !== 'autocommit') await client.query('commit')
  }
}

/** @type {Record<string, (lease: Lease, value: string, time: string) => Promise<unknown>>} */
const jobEndings = {
  return: (own, value) => writeUnder(own, value),
  fail: () => Promise.reject(new WorkFailed()),
  exit: () => process.exit(0),
  wait: untilStopped,
  async linger(own, value) {
    await writeUnder(own, value)
    console.log('written')
    await setTimeout(1000)
  },
  async hold(own, value) {
    await writeUnder(own, value)
    await hold()
  },
  'hold-fail': (...job) => jobEndings.hold(...job).then(() => jobEndings.fail(...job)),
  async read(own, value) {
    lease = own
    await writeUnder(own, value)
    await commands.begin()
  },
  'read-hold': (...job) => jobEndings.read(...job).then(hold),
  'read-abort': (...job) => jobEndings.read(...job).then(() => ignoreErrorOf('select 1/0')),
  async 'read-repeatable'(own, value) {
    lease = own
    await writeUnder(own, value)
    await commands.begin('', 'isolation level repeatable read')
  },
  async forget(own, value) {
    lease = own
    await commands.begin(value)
  },
  'forget-fail': (...job) => jobEndings.forget(...job).then(() => jobEndings.fail(...job)),
  'forget-hold': (...job) => jobEndings.forget(...job).then(hold),
  'forget-abort': (...job) => jobEndings.forget(...job).then(() => ignoreErrorOf('select 1/0')),
  'forget-abort-fail': (...job) => jobEndings['forget-abort'](...job).then(() => jobEndings.fail(...job)),
  async retry(...job) {
    await jobEndings['forget-hold'](...job)
    await ignoreErrorOf('select 1')
    transaction.release(true)
    await jobEndings.return(...job)
  },
  'retry-fail': (...job) => jobEndings.retry(...job).then(() => jobEndings.fail(...job)),
  async swallow(own, value) {
    const isRefused = () => writeUnder(own, `-${value}`).catch((error) => error instanceof LeaseLost)
    while (!(await isRefused())) await setTimeout(100)
    if (!own.signal.aborted) throw new WorkFailed()
  },
  nest: (own, _value, time) => locks.onceFor(own.name, time, () => undefined),
  complete: (own, value) => writeUnder(own, value, { completes: true }),
  'complete-forget': (own, value) => writeUnder(own, value, { completes: true, end: 'rollback' }),
  'complete-rollback': (...job) => jobEndings['complete-forget'](...job).then(() => jobEndings.fail(...job)),
  'complete-fail': (...job) => jobEndings.complete(...job).then(() => jobEndings.fail(...job)),
  'complete-wait': (...job) => jobEndings.complete(...job).then(() => jobEndings.wait(...job)),
  'complete-hold': (...job) => jobEndings.complete(...job).then(() => jobEndings.hold(...job)),
  'complete-again': (...job) => jobEndings['complete-forget'](...job).then(() => jobEndings.complete(...job)),
  async 'complete-twice'(own, value) {
    for (const each of [value, `-${value}`]) await writeUnder(own, each, { completes: true })
  },
  'complete-retry': (...job) =>
    jobEndings['complete-twice'](...job).catch((error) => {
      if (!(error instanceof AlreadyCompleted)) throw error
    }),
  // process.exit would send a release.
  'complete-exit': (...job) => jobEndings.complete(...job).then(() => process.kill(process.pid, 'SIGKILL')),
}

/** @type {Record<string, (lease: Lease) => Promise<unknown>>} */
const leaderWorks = {
  waits: (own) => untilStopped(own).then(() => own.signal.throwIfAborted()),
  returns: untilGoFile,
  wraps: (own) => leaderWorks.writes(own).catch(() => Promise.reject(new WorkFailed())),
  async writes({ tokens, signal }) {
    for (; ; await setTimeout(100, undefined, { signal })) await pool.query(UPDATE, [1, Object.keys(tokens)])
  },
  fails: () => Promise.reject(Object.assign(new Error('connect ECONNREFUSED'), { code: 'ECONNREFUSED' })),
}

/** @param {Lease} lease */
function step({ name }) {
  return pool.query('update behaviour set value = value + 1 where fence = $1', [name])
}

/** @type {Record<string, (lease: Lease) => Promise<unknown>>} */
const sharedWorks = {
  waits: (own) => untilStopped(own).then(() => step(own)),
  fails: (own) => (own.name === sharedNames[0] ? Promise.reject(new WorkFailed()) : sharedWorks.waits(own)),
  returns: step,
  async deaf(own) {
    for (; ; await setTimeout(100, undefined, { ref: false })) await step(own)
  },
}

/** @type {Record<string, (...words: string[]) => Promise<string>>} */
const commands = {
  async lock(ttl, wait, ...words) {
    const options = Object.fromEntries(words.map((word) => word.split('=')))
    const names = words.filter((word) => !word.includes('='))
    lease = await locks.lock(names, {
      ttl: Number(ttl),
      wait: Number(options.deadline ?? wait),
      label: options.label,
      limit: options.limit && Number(options.limit),
      maxHold: options.max_hold && Number(options.max_hold),
      signal: interruption.signal,
      guard: false,
    })
    return 'held'
  },

  async nest(ttl, wait, name) {
    await lease.wrap(() => locks.lock(name, { ttl: Number(ttl), wait: Number(wait), guard: false }))()
    return 'held'
  },

  async crowd(...names) {
    const arrivals = names.map((name) => locks.lock(name, { guard: false }).then((own) => own.release()))
    endOfCrowd = Promise.all(arrivals).then(() => 'released', answerTo)
    return 'started'
  },

  gather() {
    return endOfCrowd
  },

  async why() {
    return lastError
  },

  async take(ttl, _wait, name, option) {
    if (option?.startsWith('script=')) {
      lease = await locks.take(name, { renew: () => Number(option.split('=')[1]), guard: false })
      return 'held'
    }
    const redis = new (load('ioredis').Redis)(REDIS_URL)
    const secret = String(process.pid)
    while ((await redis.set(name, secret, 'PX', ttl, 'NX')) === null) await setTimeout(50)
    const renew = async () => {
      if (option === 'renew=hangs') await new Promise(() => undefined)
      if ((await redis.get(name)) !== secret) throw new LeaseLost('the lock in Redis is lost')
    }
    lease = await locks.take(name, { renew, guard: false })
    return 'held'
  },

  async signal() {
    return lease.signal.aborted ? 'lost' : 'held'
  },

  async token() {
    return lease.headers['Fencing-Token']
  },

  async adopt(name, ...tokens) {
    lease = await locks.adopt(name, tokens.join(' '), { guard: false })
    return 'adopted'
  },

  async write(value) {
    await writeUnder(lease, value)
    return 'written'
  },

  async begin(value, mode = '') {
    transaction = await pool.connect()
    leftOpen.add(transaction)
    await lease.wrap(async () => {
      await transaction.query(`begin ${mode}`)
      if (value) await transaction.query(UPDATE, [value, Object.keys(lease.tokens)])
      else await transaction.query('select count(*) from behaviour')
    })()
    return 'begun'
  },

  async holder(name) {
    const holder = await locks.holder(name)
    if (!holder) return 'none'
    const { label, number, lockService, grantedAt, expiresIn = 'never' } = holder
    return [label, number, lockService, Math.floor(Number(grantedAt) / 1000), expiresIn].join(' ')
  },

  async commit() {
    await transaction.query('commit').finally(() => transaction.release(true))
    return 'committed'
  },

  async guarded(mode, ...words) {
    const statements = words.join(' ').split(' | ')
    if (mode === 'enter') {
      const plain = new PgClient(GUARDED_URL)
      await plain.connect()
      await runStatements(plain, mode, statements).finally(() => plain.end())
    } else {
      guardedConnection ??= await connectToGuardedUrl()
      await lease.wrap(runStatements)(guardedConnection, mode, statements)
    }
    return 'done'
  },

  async release(how) {
    return (await lease.release({ failed: how === 'failed' })) ? 'released' : 'LeaseLost'
  },

  async once(period, name, value) {
    const result = await locks.once(name, Number(period), async (lease) => {
      if (value === 'fail') throw new WorkFailed()
      await writeUnder(lease, value)
    })
    return answerToJob(result)
  },

  async once_for(ttl, time, name, value, ending, ...words) {
    const given = Object.fromEntries(words.map((word) => word.split('=')))
    const options = {
      ttl: Number(ttl),
      maxHold: given.max_hold && Number(given.max_hold),
      signal: interruption.signal,
    }
    /** @param {Lease} lease */
    const work = async (lease) => {
      await writeUnder(lease, `-${value}`)
      await jobEndings[ending](lease, value, time)
    }
    if (given.cancelled) interruption.abort()
    if (given.via === 'lock') return locks.lock(name, options, work).then(() => 'ran')
    if (given.via === 'once') return answerToJob(await locks.once(name, HOUR, options, work))
    if (given.via === 'lead') {
      let terms = 0
      const answer = await locks.lead(name, options, (lease) =>
        ++terms > 1 ? 'again' : work(lease).then(() => 'ran'),
      )
      return answer ?? 'interrupted'
    }
    const scheduling = {
      wait: given.wait && Number(given.wait),
      backfill: given.backfill === 'true',
      exactlyOnce: given.exactly_once === 'true',
    }
    return answerToJob(await locks.onceFor(name, time, { ...options, ...scheduling }, work))
  },

  async lead(ttl, name, work = 'waits') {
    const leading = locks.lead(name, { ttl: Number(ttl), signal: shutdown.signal }, async (own) => {
      lease = own
      leaderState = 'running'
      await leaderWorks[work](own).finally(() => (leaderState = 'stopped'))
    })
    endOfLead = leading.catch(answerTo).then(() => (leaderState = 'ended'))
    return 'started'
  },

  resign() {
    shutdown.abort()
    return endOfLead
  },

  async work() {
    return leaderState
  },

  async names(...names) {
    sharedNames = names
    return 'set'
  },

  async share(ttl, group, work) {
    const names = () => (sharedNames[0] === 'fail' ? Promise.reject(new WorkFailed()) : sharedNames)
    const sharing = locks.share(group, names, { ttl: Number(ttl), signal: shutdown.signal }, (own) => {
      runningCalls++
      return sharedWorks[work](own).finally(() => runningCalls--)
    })
    void sharing.then(
      () => (endOfShare = 'ended'),
      () => (endOfShare = 'failed'),
    )
    return 'started'
  },

  async owned() {
    return endOfShare ?? String(runningCalls)
  },

  async unshare() {
    shutdown.abort()
    return 'stopping'
  },
}

/** @param {unknown} error */
function answerTo(error) {
  lastError = String(error).replaceAll('\n', ' ')
  if (interruption.signal.aborted) return 'interrupted'
  if (error instanceof WorkFailed) return 'failed'
  if (error instanceof LeaseLost || error instanceof LockHeld) return error.name
  return `error ${lastError}`
}

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...words] = line.split(' ')
  interruption = new AbortController()
  console.log(await commands[command](...words).catch(answerTo))
}
shutdown.abort()
guardedConnection?.release(true)
// An open connection would keep the process alive.
for (const client of leftOpen) client.release(true)
