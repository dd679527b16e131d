/** Runs on a Bun before 1.4. The client must warn, and the remedy that it names must work. */
import assert from 'node:assert/strict'
import { randomUUID } from 'node:crypto'
import { drizzle } from 'drizzle-orm/node-postgres'
import { pgTable, text } from 'drizzle-orm/pg-core'
import { Client, LeaseLost } from 'fencegate'
import pg from 'pg'

const warnings: string[] = []
process.on('warning', ({ message }) => warnings.push(message))

const newPool = () => new pg.Pool({ connectionString: process.env['DATABASE_URL'] })
const [pool, operator] = [newPool(), newPool()]
const [locks, second] = [new Client(pool), new Client(newPool())]
const db = drizzle(pool)
const payment = pgTable('payment', { way: text() })
await operator.query('create table payment (way text)')

async function pay(): Promise<unknown> {
  await db.select().from(payment)
  return await db.insert(payment).values({ way: 'awaited' })
}

const name = randomUUID()
const staleWork = async () => {
  await operator.query('select fencegate.force_release($1)', [name])
  await pay()
}
await assert.rejects(locks.lock(name, staleWork), LeaseLost)
assert.equal((await operator.query('select from payment')).rowCount, 0)
assert.equal(warnings.filter((warning) => /Bun 1\.4.*return await/.test(warning)).length, 1)
await Promise.all([locks.close(), second.close(), pool.end(), operator.end()])
