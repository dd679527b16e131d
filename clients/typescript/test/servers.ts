import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createInterface } from 'node:readline'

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
