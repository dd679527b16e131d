// The TypeScript client for run.py.
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'
import { setTimeout } from 'node:timers/promises'
import { Client, LeaseLost, LockHeld } from '../typescript/dist/index.js'

/** @import { Lease } from '../typescript/dist/index.js' */

// The drivers are where the client's tests have them.
const load = createRequire(new URL('../typescript/test/package.json', import.meta.url))
/** @type {typeof import('pg')} */
const { Pool } = load('pg')

const { DATABASE_URL, REDIS_URL, GATEWAY_URL, GATEWAY_API_KEY, GATEWAY_CA } = process.env
const pool = new Pool({ connectionString: DATABASE_URL })
const tls = GATEWAY_CA ? { ca: readFileSync(GATEWAY_CA) } : undefined
const locks = new Client(pool, { gateway: GATEWAY_URL, apiKey: GATEWAY_API_KEY, tls })

/** @type {Lease} */
let lease
let isWorking = false
// A leader keeps the process alive until it is told to stop.
const shutdown = new AbortController()
let interruption = new AbortController()
process.on('SIGUSR2', () => interruption.abort())

class WorkFailed extends Error {}

/**
 * @param {Lease} lease
 * @param {string} value
 */
async function writeUnder(lease, value) {
  const client = await pool.connect()
  try {
    await client.query('begin')
    await lease.enter(client)
    const names = Object.keys(lease.tokens)
    await client.query('update behaviour set value = $1 where fence = any ($2)', [value, names])
    await client.query('commit')
  } finally {
    // Also ends the transaction after an error.
    client.release(true)
  }
}

/** @type {Record<string, (...words: string[]) => Promise<string>>} */
const commands = {
  async lock(ttl, wait, ...words) {
    const options = Object.fromEntries(words.map((word) => word.split('=')))
    const names = words.filter((word) => !word.includes('='))
    lease = await locks.lock(names, {
      ttl: Number(ttl),
      wait: Number(wait),
      label: options.label,
      limit: options.limit && Number(options.limit),
      maxHold: options.max_hold && Number(options.max_hold),
      signal: interruption.signal,
    })
    return 'held'
  },

  async take(ttl, _wait, name) {
    const redis = new (load('ioredis').Redis)(REDIS_URL)
    const secret = String(process.pid)
    while ((await redis.set(name, secret, 'PX', ttl, 'NX')) === null) await setTimeout(50)
    const renew = async () => {
      if ((await redis.get(name)) !== secret) throw new LeaseLost('the lock in Redis is lost')
    }
    lease = await locks.take(name, { renew })
    return 'held'
  },

  async token() {
    return lease.headers['Fencing-Token']
  },

  async adopt(name, ...tokens) {
    lease = await locks.adopt(name, tokens.join(' '))
    return 'adopted'
  },

  async write(value) {
    await writeUnder(lease, value)
    return 'written'
  },

  async release(how) {
    return (await lease.release({ failed: how === 'failed' })) ? 'released' : 'LeaseLost'
  },

  async once(period, name, value) {
    const { ran } = await locks.once(name, Number(period), async (lease) => {
      if (value === 'fail') throw new WorkFailed()
      await writeUnder(lease, value)
    })
    return ran ? 'ran' : 'skipped'
  },

  async lead(ttl, name) {
    void locks.lead(name, { ttl: Number(ttl), signal: shutdown.signal }, async (own) => {
      lease = own
      isWorking = true
      await once(own.signal, 'abort')
      isWorking = false
    })
    return 'started'
  },

  async work() {
    return isWorking ? 'running' : 'stopped'
  },
}

/** @param {unknown} error */
function answerTo(error) {
  if (interruption.signal.aborted) return 'interrupted'
  if (error instanceof WorkFailed) return 'failed'
  if (error instanceof LeaseLost || error instanceof LockHeld) return error.name
  return `error ${error}`.replaceAll('\n', ' ')
}

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...words] = line.split(' ')
  interruption = new AbortController()
  console.log(await commands[command](...words).catch(answerTo))
}
shutdown.abort()
