// The Node.js worker of turns.py, which describes its orders and answers.
import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'
import { Client } from '../../clients/typescript/dist/index.js'

// The driver is where the client's tests have it.
const load = createRequire(new URL('../../clients/typescript/test/package.json', import.meta.url))
/** @type {typeof import('pg')} */
const { Pool } = load('pg')

/** @typedef {(name: string, work: () => void) => Promise<unknown>} Lock */

/**
 * @param {string} kind
 * @returns {Promise<Lock>}
 */
async function connect(kind) {
  const url = process.env[kind === 'pooled' ? 'PGBOUNCER_URL' : 'DATABASE_URL']
  const pool = new Pool({ connectionString: url })
  if (kind !== 'advisory') {
    const locks = new Client(pool)
    return (name, work) => locks.lock(name, work)
  }
  const session = await pool.connect()
  return async (name, work) => {
    await session.query({ name: 'lock', text: 'select pg_advisory_lock(hashtext($1))' }, [name])
    work()
    await session.query({ name: 'unlock', text: 'select pg_advisory_unlock(hashtext($1))' }, [name])
  }
}

const now = () => Number(process.hrtime.bigint()) / 1e9
// To sleep on: a timer has steps of a whole millisecond.
const silence = new Int32Array(new SharedArrayBuffer(4))
/** @type {Map<string, Lock>} */
const locks = new Map()

for await (const order of createInterface({ input: process.stdin })) {
  const [kind, end, hold] = order.split(' ')
  const lock = locks.get(kind) ?? (await connect(kind))
  locks.set(kind, lock)
  /** @type {number[]} */
  const moments = []
  while (now() < Number(end)) {
    await lock(kind, () => {
      moments.push(now())
      Atomics.wait(silence, 0, 0, Number(hold) * 1000)
      moments.push(now())
    })
  }
  console.log(moments.join(' '))
}
process.exit()
