// The Node.js worker of round_trips.py: it carries out one order for each line of its input.
import { randomUUID } from 'node:crypto'
import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'
import { Client } from '../../clients/typescript/dist/index.js'

/** @type {typeof import('pg')} */
const { Pool } = createRequire(new URL('../../clients/typescript/test/package.json', import.meta.url))('pg')

const UPDATE = 'update counter set n = n + 1 where id = $1'

const pool = new Pool({ connectionString: process.env.DATABASE_URL, max: 1 })
const locks = new Client(pool)
/** @type {import('fencegate').Lease | undefined} */
let lease

/** @type {Record<string, () => Promise<unknown>>} */
const orders = {
  statement: () => pool.query(UPDATE, [1]),

  async transaction() {
    const client = await pool.connect()
    await client.query('begin')
    await client.query(UPDATE, [1])
    await client.query('commit')
    client.release()
  },

  async lock() {
    lease = await locks.lock(randomUUID(), { ttl: 600_000, guard: false })
  },
}

for await (const order of createInterface({ input: process.stdin })) {
  await (lease?.wrap(orders[order]) ?? orders[order])()
  console.log('done')
}
await pool.end()
