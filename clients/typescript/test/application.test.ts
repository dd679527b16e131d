/** Runs the recipe of docs/guide/testing.md, and the worker of docs/clients/node.md, as programs. */
import assert from 'node:assert/strict'
import { spawnSync } from 'node:child_process'
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { test } from 'node:test'
import { fileURLToPath } from 'node:url'
import { fence, other, url } from './setup.js'

const SHOP = `
import { Client } from 'fencegate'
import pg from 'pg'

export const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL })
export const locks = new Client(pool, { requireLease: true })
export const createTables = (admin) =>
  admin.query("create table invoice (id int, paid bool); select fencegate.protect('invoice', 'billing')")
export const bill = (day, charge) =>
  locks.onceFor('billing', day, async () => {
    await charge()
    await pool.query('update invoice set paid = true')
  })
`

test('the recipe for the tests of an application', async (t) => {
  const page = await readFile(new URL('../../../../docs/guide/testing.md', import.meta.url), 'utf8')
  const recipe = /```js\n(.*?)```/s.exec(page)?.[1] ?? assert.fail('the page has no recipe')
  // Here the project finds the packages of these tests.
  const cwd = await mkdtemp(fileURLToPath(new URL('shop-', import.meta.url)))
  t.after(() => rm(cwd, { recursive: true }))
  await writeFile(`${cwd}/shop.js`, SHOP)
  await writeFile(`${cwd}/billing.js`, recipe)
  const database = fence()
  await other.query(`create database "${database}"`)
  const env = { ...process.env, DATABASE_URL: new URL(database, url).href, NODE_TEST_CONTEXT: undefined }
  const command = ['--test-reporter=tap', 'billing.js']
  const { status, stdout, stderr } = spawnSync(process.execPath, command, { cwd, env, encoding: 'utf8' })
  assert.equal(status, 0, stdout + stderr)
  assert.match(stdout, /^# pass 1$/m)
})

test('the first worker of the manual bills once, and only with its lease', async () => {
  const page = await readFile(new URL('../../../../docs/clients/node.md', import.meta.url), 'utf8')
  const name = fence()
  const worker = (/```js\n(.*?)```/s.exec(page)?.[1] ?? assert.fail('the page has no worker'))
    .replace("'billing'", `'${name}'`)
    .replace('update invoice', `update "${name}"`)
    .replace('new Date()', "new Date('2026-12-26')")
  const cwd = new URL('.', import.meta.url)
  const env = { ...process.env, DATABASE_URL: url }
  const run = (input: string) =>
    spawnSync(process.execPath, ['--input-type=module'], { cwd, env, input, encoding: 'utf8' })
  await other.query(`create table "${name}" as select 7 as id, false as paid`)

  // A run whose machine has died.
  await other.query(`select fencegate.acquire_once_for($1, '2026-12-26T00:00Z', ttl => '3 s')`, [name])
  const first = run(worker)
  assert.deepEqual([first.status, first.stdout, first.stderr], [0, 'billed\n', ''])
  const second = run(worker.replace('pool.end()', `pool.query('delete from "${name}"')`))
  assert.equal(second.stdout, 'skipped: done\n')
  assert.match(second.stderr, /NO_LEASE/)
  assert.deepEqual((await other.query(`select paid from "${name}"`)).rows, [{ paid: true }])
})
