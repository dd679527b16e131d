/** Keys with slashes, behind a proxy that changes paths. */
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createInterface } from 'node:readline'
import { test, type TestContext } from 'node:test'
import { Client } from 'fencegate'
import pg from 'pg'
import { startServers } from './servers.js'

/** Returns the URL at which nginx serves the gateway. */
async function startUsualNginx(t: TestContext, gateway: string): Promise<string> {
  const source = `import sys, servers
from testbed.usual_nginx import start_usual_nginx
with servers.Servers() as own:
    print(start_usual_nginx(own, sys.argv[1]), flush=True)
    sys.stdin.read()`
  const nginx = spawn('python3', ['-B', '-c', source, gateway], {
    cwd: '../..',
    stdio: ['pipe', 'pipe', 'inherit'],
  })
  for await (const url of createInterface(nginx.stdout)) {
    t.after(() => once(nginx.stdin.end() && nginx, 'exit'))
    return url
  }
  return assert.fail('nginx did not start')
}

test('a key with a slash reaches its own row, or none', async (t) => {
  const servers = await startServers('etcd', '--tables')
  const pool = new pg.Pool({ connectionString: servers.DATABASE_URL })
  const direct = new Client(undefined, { gateway: servers.GATEWAY_URL })
  const proxied = new Client(undefined, { gateway: await startUsualNginx(t, servers.GATEWAY_URL) })
  t.after(async () => {
    await Promise.all([pool.end(), direct.close(), proxied.close()])
    await servers.stop()
  })
  const names = async () => {
    const { rows } = await pool.query<{ name: string }>('select name from entry')
    return rows.map((row) => row.name).sort()
  }
  await pool.query(`insert into entry values ('a', 'notes'), ('a', './notes'), ('a', '100% ä?')`)

  await proxied.lock('a', async (lease) => {
    await assert.rejects(lease.table('entry').delete(['a', './notes']), { problem: 'path-changed' })
    await lease.table('entry').delete(['a', '100% ä?'])
  })
  assert.deepEqual(await names(), ['./notes', 'notes'])

  await direct.lock('a', (lease) => lease.table('entry').delete(['a', './notes']))
  assert.deepEqual(await names(), ['notes'])
})
