// The program that tests/run/http-client asks for, with TABLE. `make test-http-client` runs it.
import { setTimeout as sleep } from 'node:timers/promises'
import { Client } from 'fencegate'

const { FENCEGATE_GATEWAY: gateway, FENCE: fence, ONCE_FOR, TABLE, TTL } = process.env
const ttl = Number(TTL) * 1000

async function work(lease) {
  for (let step = 1, end = Date.now() + 2 * ttl; Date.now() < end; step++) {
    await lease.table(TABLE).insert({ step })
    await sleep(500, undefined, { signal: lease.signal })
  }
}

try {
  const locks = new Client(undefined, { gateway, apiKey: process.env.FENCEGATE_API_KEY })
  if (ONCE_FOR) await locks.onceFor(fence, ONCE_FOR, { ttl }, work)
  else await locks.lock(fence, { ttl, wait: 60_000 }, work)
} catch (error) {
  console.error(`${fence}: ${error}`)
  process.exitCode = 1
}
