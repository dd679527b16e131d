// worker.py for Node.js.
import { existsSync, readFileSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client } from '../../clients/typescript/dist/index.js'

const isSerial = 'SERIAL' in process.env

/** @type {(kind: string, fence: string, reference: number, call: () => Promise<unknown>) => Promise<void>} */
const start = async (kind, fence, reference, call) => {
  const began = Date.now() / 1000
  const error = await call().then(() => null, String)
  console.log(JSON.stringify([kind, fence, reference, began, Date.now() / 1000 - began, error]))
}

/** @type {(lease: import('fencegate').Lease, reference: number) => Promise<unknown>} */
const write = (lease, reference) => lease.table('payment').insert({ reference: String(reference), amount: 1 })

/** @type {(locks: Client, fence: string) => Promise<unknown>} */
const runTask = (locks, fence) => locks.lock(fence, (lease) => write(lease, 0))

/** @type {(locks: Client, own: string, other: string) => Promise<void>} */
const hold = (locks, own, other) =>
  locks.lock(own, async (lease) => {
    while (!(await locks.holder(other))) await sleep(200)
    void start('wait', other, 0, () => runTask(locks, other))
    const writes = []
    for (let step = 1; !existsSync('stop'); step++) {
      if (!lease.signal.aborted) writes.push(start('write', own, step, () => write(lease, step)))
      const fence = `${own}.${step}`
      const task = step % 3 === 0 ? start('task', fence, 0, () => runTask(locks, fence)) : undefined
      if (isSerial) await Promise.all([writes.at(-1), task])
      await sleep(isSerial ? 100 : 1000)
    }
    await Promise.all(writes)
    lease.signal.throwIfAborted()
  })

const login = { apiKey: process.env.GATEWAY_API_KEY, tls: { ca: readFileSync('ca.pem') } }
for (let index = 2; index < process.argv.length; index += 3) {
  const [gateway, own, other] = process.argv.slice(index)
  void start('hold', own, 0, () => hold(new Client(undefined, { gateway, ...login }), own, other))
}
