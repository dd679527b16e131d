import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createInterface } from 'node:readline'
import type { TestContext } from 'node:test'

type Variable = 'DATABASE_URL' | 'GATEWAY_URL' | 'OTHER_GATEWAY_URL' | 'GATEWAY_API_KEY' | 'GATEWAY_CA'

/** Starts a database, this lock service and two gateways, with further flags of servers.py. */
export async function startServers(service: string, ...flags: string[]) {
  const show = 'console.log(JSON.stringify(process.env)); process.stdin.resume()'
  const command = ['--locks', service, ...flags, process.execPath, '-e', show]
  const servers = spawn('../../servers.py', command, { stdio: ['pipe', 'pipe', 'inherit'] })
  for await (const line of createInterface(servers.stdout)) {
    const stop = () => once(servers.stdin.end() && servers, 'exit')
    return { ...(JSON.parse(line) as Record<Variable, string>), stop }
  }
  return assert.fail('the servers did not start')
}

/** Starts a streaming standby of this Postgres for one test, and returns its URL. */
export async function startStandby(t: TestContext, primary: string): Promise<string> {
  const source = `import sys, servers
with servers.Servers() as own:
    print(own.standby(sys.argv[1]), flush=True)
    sys.stdin.read()`
  const standby = spawn('python3', ['-B', '-c', source, primary], {
    cwd: '../..',
    stdio: ['pipe', 'pipe', 'inherit'],
  })
  for await (const port of createInterface(standby.stdout)) {
    t.after(() => once(standby.stdin.end() && standby, 'exit'))
    return Object.assign(new URL(primary), { port }).href
  }
  return assert.fail('the standby did not start')
}
