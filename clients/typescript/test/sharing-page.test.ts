/** Runs the worker of docs/guide/sharing.md, with the page's tables and gateway. */
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import { createInterface } from 'node:readline'
import { test } from 'node:test'
import pg from 'pg'
import { startNode, until, url } from './setup.js'

const GATEWAY = `import sys, servers
with servers.Servers() as own:
    print(own.gateway("url", sys.argv[1], "postgres", False, *sys.argv[2:])["url"], flush=True)
    sys.stdin.read()`

const page = await readFile(new URL('../../../../docs/guide/sharing.md', import.meta.url), 'utf8')
const blocks = (language: string) =>
  [...page.matchAll(new RegExp(`\`\`\`${language}\n(.*?)\`\`\``, 'gs'))].map(([, code]) => String(code))

test('a worker without a password processes each event once', async (t) => {
  // Other tests have tables of the same names.
  const store = `${url}?options=-csearch_path%3Dsharing`
  const pool = new pg.Pool({ connectionString: store })
  await pool.query(`create schema sharing; ${blocks('sql').join('')}
    insert into checkpoint values ('log:1'), ('log:2');
    insert into event select partition, n, n from checkpoint, generate_series(1, 250) n`)
  const flags = String(blocks('sh')[0]).trim().split(' ').slice(2)
  const gateway = spawn('python3', ['-B', '-c', GATEWAY, store, ...flags], {
    cwd: '../..',
    stdio: ['pipe', 'pipe', 'inherit'],
  })
  t.after(async () => {
    await once(gateway.stdin.end() && gateway, 'exit')
    await pool.query('drop schema sharing cascade')
    await pool.end()
  })
  const [address] = (await once(createInterface(gateway.stdout), 'line')) as [string]
  const source = `import { Client } from 'fencegate'
    const locks = new Client(undefined, { gateway: '${address}' })
    const signal = new AbortController().signal
    ${blocks('ts').join('')}`
  startNode(t, ['--input-type=module', '-e', source], {})
  await until(async () => (await pool.query('select from checkpoint where position = 250')).rowCount === 2)
  assert.equal((await pool.query('select from payment')).rowCount, 500)
})
