/**
 * The code for Node.js in the manual of the last release is type-checked, and runs on today's client.
 * crates/cli/tests/program/compatibility/mod.rs says when that copy of the manual may change.
 */
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { existsSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { after, test } from 'node:test'
import { fileURLToPath } from 'node:url'
import pg from 'pg'
import { startServers } from './servers.js'
import { startNode, variable } from './setup.js'

/** The pool requires a lease, so `pay` fails if the example's lease does not reach it. */
const SHOP = `
import { Client } from 'fencegate'
import pg from 'pg'
export const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL })
export const locks = new Client(pool, { requireLease: true })
export const pay = () => pool.query('update invoice set paid = true')
export const createTables = (admin: pg.Pool) =>
  admin.query('drop table invoice; create table invoice (id int, paid bool)')
export const bill = (day: string, charge: () => unknown) =>
  locks.onceFor('billing', day, async () => (await charge(), pay()))`

const WITH_SHOP = `import { locks, pay, pool } from './shop.js'`
const WITH_CLIENT = `import { Client } from 'fencegate'`
const WITH_GATEWAY = `${WITH_CLIENT}; const url = process.env.GATEWAY_URL!`

/** Each example is one program. A line `BLOCK heading` stands for a code block of the manual. */
const EXAMPLES = {
  'first worker': 'BLOCK node.md: Node.js',
  'postgres.js': `${WITH_CLIENT}; const url = process.env.DATABASE_URL!
    BLOCK node.md: postgres.js`,
  'scheduled job with Drizzle': `${WITH_SHOP}
    import { eq } from 'drizzle-orm'
    import { drizzle } from 'drizzle-orm/node-postgres'
    import { boolean, integer, pgTable } from 'drizzle-orm/pg-core'
    const db = drizzle(pool), invoice = pgTable('invoice', { id: integer(), paid: boolean() })
    BLOCK scheduled-jobs.md: Node.js`,
  leader: `${WITH_SHOP}
    import { setTimeout } from 'node:timers/promises'
    const startDueJobs = () => pay().then(() => process.emit('SIGTERM'))
    BLOCK leader-election.md: Node.js`,
  'leader of the whole process': `${WITH_SHOP}
    import { once } from 'node:events'
    const shutdown = new AbortController()
    const scheduler = { start: () => pay().then(() => shutdown.abort()), stop: async () => {} }
    BLOCK leader-election.md: Node.js (2)`,
  semaphore: `${WITH_SHOP}
    const exportAll = async (slot: string) => slot === 'export.slot-1' && pay()
    BLOCK leader-election.md: Semaphores`,
  share: `${WITH_SHOP}
    const shutdown = new AbortController()
    const billNextInvoice = async (tenant: string) => tenant === 'tenant:7' && (await pay(), shutdown.abort())
    BLOCK leader-election.md: Share fences among workers`,
  'passing a token to Express': `${WITH_SHOP}
    import { once } from 'node:events'
    import type { AddressInfo } from 'node:net'
    import express, { type Request, type Response } from 'express'
    const app = express()
    BLOCK passing-a-token.md: Node.js (2)
    const server = app.listen(0, '127.0.0.1')
    await once(server, 'listening')
    const billing = 'http://127.0.0.1:' + (server.address() as AddressInfo).port
    BLOCK passing-a-token.md: Node.js`,
  redlock: `${WITH_SHOP}
    import { createRequire } from 'node:module'
    import { Redis } from 'ioredis'
    const redlock = new (createRequire(import.meta.url)('redlock'))([new Redis(process.env.REDIS_URL!)])
    BLOCK external-locks.md: Node.js`,
  'rows through a gateway': `// @ts-nocheck: the block gives its rows no type, so their id is unknown.
    ${WITH_GATEWAY}
    BLOCK rows.md: Python and Node.js`,
  'transaction through a gateway': `${WITH_GATEWAY}
    BLOCK rows.md: Transactions and jobs`,
}
const TEST_RECIPE = 'BLOCK testing.md: Node.js'
const ONLY_TYPE_CHECKED = `${WITH_CLIENT}
    import { readFileSync } from 'node:fs'
    import { pool } from './shop.js'
    BLOCK node.md: Locks from etcd or ZooKeeper`

function readBlocks(): Map<string, string> {
  const releases = new URL('../../../../tests/compatibility/', import.meta.url)
  const paths = readdirSync(releases).map((release) => new URL(`${release}/manual/node.md`, releases))
  const [manual, ...others] = paths.filter((path) => existsSync(path))
  assert.ok(manual && others.length === 0, 'exactly one release must have a manual')
  const blocks = readFileSync(manual, 'utf8').matchAll(/^## ([^\n]+)\n\n```\w+\n(.*?)^```/gms)
  return new Map(Array.from(blocks, ([, heading = '', code = '']) => [heading, code]))
}

// Here the programs find the packages of these tests.
const folder = mkdtempSync(fileURLToPath(new URL('manual-', import.meta.url)))
const servers = await startServers('etcd', '--tables')
const admin = new pg.Pool({ connectionString: servers.DATABASE_URL })
after(async () => {
  rmSync(folder, { recursive: true })
  await admin.end()
  await servers.stop()
})

test('the blocks pass the type checker', () => {
  const blocks = readBlocks()
  const unused = new Set(blocks.keys())
  const sources = { shop: SHOP, recipe: TEST_RECIPE, settings: ONLY_TYPE_CHECKED, ...EXAMPLES }
  const files = Object.entries(sources).map(([name, source]) => {
    const code = source.replace(/BLOCK (.*)/g, (_, heading: string) => {
      unused.delete(heading)
      return blocks.get(heading) ?? assert.fail(`the manual lacks ${heading}`)
    })
    // The programs' pools and servers would keep them running.
    writeFileSync(`${folder}/${name}.ts`, name in EXAMPLES ? `${code}\nprocess.exit()` : code)
    return `${name}.ts`
  })
  assert.deepEqual([...unused], [])
  const compilerOptions = { strict: true, module: 'node20', types: ['node'], skipLibCheck: true }
  writeFileSync(`${folder}/tsconfig.json`, JSON.stringify({ compilerOptions, files }))
  const tsc = fileURLToPath(new URL('../../node_modules/typescript/bin/tsc', import.meta.url))
  execFileSync(process.execPath, [tsc, '--project', folder], { stdio: ['ignore', 2, 2] })
})

// The recipe replaces the table that the gateways serve, so it comes last.
for (const name of [...Object.keys(EXAMPLES), 'recipe']) {
  test(name, async (t) => {
    await admin.query('select fencegate.reset_for_tests(); truncate invoice; insert into invoice values (7)')
    const { DATABASE_URL, GATEWAY_URL } = servers
    const variables = { DATABASE_URL, GATEWAY_URL, REDIS_URL: variable('REDIS_URL'), NODE_TEST_CONTEXT: '' }
    const program = startNode(t, [`${folder}/${name}.js`], variables)
    assert.equal(await program.exit, 0, program.output)
    // The recipe's job loses its lease.
    assert.deepEqual((await admin.query('select paid from invoice')).rows, [{ paid: name in EXAMPLES }])
  })
}
