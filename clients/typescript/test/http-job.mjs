// The job that tools/test-http-client asks for: make test-http-client CLIENT='node
// clients/typescript/test/http-job.mjs'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client, LeaseLost } from 'fencegate'

const { FENCEGATE_GATEWAY: gateway, FENCE: fence, TTL } = process.env
const ttl = Number(TTL) * 1000

async function work({ headers, signal }) {
  for (const end = Date.now() + 2 * ttl; Date.now() < end; await sleep(500, undefined, { signal })) {
    const record = `${gateway}/v1/fences/${fence}/records/progress`
    await fetch(record, { method: 'PUT', headers, body: 'working', signal }).catch(() => undefined)
  }
}

try {
  await new Client(undefined, { gateway }).lock(fence, { ttl, wait: 60_000 }, work)
} catch (error) {
  if (!(error instanceof LeaseLost)) throw error
}
