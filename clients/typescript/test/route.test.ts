/** Handlers of `route` that read their body by events, or hold a lock of their own. */
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { createServer, request, type IncomingMessage, type ServerResponse } from 'node:http'
import type { AddressInfo } from 'node:net'
import { finished, PassThrough } from 'node:stream'
import { after, beforeEach, test, type TestContext } from 'node:test'
import { ROOT_CONTEXT } from '@opentelemetry/api'
import { AsyncLocalStorageContextManager } from '@opentelemetry/context-async-hooks'
import express from 'express'
import { Client, LeaseLost, unguarded } from 'fencegate'
import pg from 'pg'
import { fence, isPaid, other, steal, until, url } from './setup.js'

type Handler = (request: IncomingMessage, response: ServerResponse) => unknown
type Reader = (request: IncomingMessage, onEnd: () => unknown, response: ServerResponse) => unknown

const pool = new pg.Pool({ connectionString: url })
const locks = new Client(pool)
after(() => Promise.all([pool.end(), locks.close()]))
beforeEach(() => other.query('update invoice set paid = false'))

const pay = () => pool.query('update invoice set paid = true where id = 1')

async function serve(t: TestContext, handler: Handler): Promise<string> {
  const server = createServer(handler).listen(0, '127.0.0.1')
  t.after(() => server.close().closeAllConnections())
  await once(server, 'listening')
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`
}

/** Ends the body after the handler has returned. Returns whether the write at that end was stored. */
async function postSlowly(t: TestContext, isStale: boolean, read: Reader, middleware?: Reader) {
  await using lease = await locks.lock(fence(), { guard: false })
  let hasReturned = false
  let write: Promise<unknown> | undefined
  const onEnd = () => (write = pay().catch((error) => assert.ok(error instanceof LeaseLost)))
  const address = await serve(t, async (request, response) => {
    middleware?.(request, onEnd, response)
    await locks.route(lease.name, () => read(request, onEnd, response))(request, response)
    hasReturned = true
  })
  const post = request(address, { method: 'POST', headers: lease.headers }).on('error', () => undefined)
  post.write('first half')
  await until(() => hasReturned)
  if (isStale) await steal(lease.name)
  post.end('second half')
  await until(() => write !== undefined)
  await write
  return isPaid(1)
}

const listen: Reader = (request, onEnd) => request.on('data', () => undefined).on('end', onEnd)

const READERS: Record<string, Reader> = {
  'the event end': listen,
  'the event data': (request, onEnd) =>
    request.on('data', (data: Buffer) => data.includes('second') && onEnd()),
  'the event end, under another lock': (request, onEnd) =>
    request.resume().on('end', () => void locks.lock(fence(), onEnd)),
  'a pipe': (request, onEnd) => request.pipe(new PassThrough()).on('finish', onEnd),
  'stream.finished': (request, onEnd) => finished(request.resume(), onEnd),
  'an event after the response': (request, onEnd, response) => listen(request, onEnd, response.end()),
}

for (const [name, read] of Object.entries(READERS)) {
  test(`a write in the listener of ${name} has the token`, async (t) => {
    assert.deepEqual([await postSlowly(t, true, read), await postSlowly(t, false, read)], [false, true])
  })
}

test('a listener that the handler adds under unguarded has no token', async (t) => {
  assert.equal(await postSlowly(t, true, (...values) => unguarded(() => listen(...values))), true)
})

test("a middleware's listener has no token if the handler does not read the body", async (t) => {
  assert.equal(await postSlowly(t, true, (_request, _onEnd, response) => response.end(), listen), true)
})

test("a listener's job with a lock of its own goes on after the response", async (t) => {
  const startJob: Reader = (request, onEnd, response) =>
    request.resume().on('end', () => void locks.lock(fence(), () => response.end() && onEnd()))
  assert.equal(await postSlowly(t, true, startJob), true)
})

test("a middleware's listener on the response gets no token from a late body", async (t) => {
  const respond: Reader = (request, _onEnd, response) => listen(request, () => response.end(), response)
  const audit: Reader = (_request, onEnd, response) => response.on('finish', onEnd)
  assert.equal(await postSlowly(t, true, respond, audit), true)
})

for (const event of ['finish', 'close']) {
  test(`a middleware's listener for ${event} keeps its row after the caller's release`, async (t) => {
    const lease = await locks.lock(fence(), { guard: false })
    const app = express()
    let write: Promise<unknown> | undefined
    app.use((_request, response, next) => {
      response.once(event, () => void (write = lease.release().then(pay)))
      next()
    })
    app.use(locks.route(lease.name, (_request, response) => response.end()))
    await fetch(await serve(t, app), { headers: lease.headers })
    await until(() => write !== undefined)
    await write
    assert.equal(await isPaid(1), true)
  })
}

test("a middleware's listeners keep their order, and can be removed", async (t) => {
  await using lease = await locks.lock(fence(), { guard: false })
  const calls: string[] = []
  const address = await serve(t, (request, response) => {
    const removed = () => calls.push('removed')
    response.on('finish', () => calls.push('first')).on('finish', removed)
    response.once('finish', removed).once('finish', () => calls.push('last'))
    return locks.route(lease.name, () => response.off('finish', removed).off('finish', removed).end())(
      request,
      response,
    )
  })
  await fetch(address, { headers: lease.headers })
  await until(() => calls.includes('last'))
  assert.deepEqual(calls, ['first', 'last'])
})

test('a listener that a tracer has wrapped can be removed', async (t) => {
  await using lease = await locks.lock(fence(), { guard: false })
  const calls: string[] = []
  const address = await serve(t, (request, response) => {
    const tracer = new AsyncLocalStorageContextManager()
    const removed = () => calls.push('removed')
    tracer.bind(ROOT_CONTEXT, response)
    response.on('finish', removed).on('finish', () => calls.push('kept'))
    return locks.route(lease.name, () => response.off('finish', removed).end())(request, response)
  })
  await fetch(address, { headers: lease.headers })
  await until(() => calls.includes('kept'))
  assert.deepEqual(calls, ['kept'])
})

test("the loss of a handler's own lock is a 412 only if the request's token is stale, too", async (t) => {
  await using lease = await locks.lock(fence(), { guard: false })
  const route = locks.route(lease.name, (request) =>
    locks.lock(fence(), async ({ name }) => {
      await steal(name)
      await (request.url === '/both' ? steal(lease.name) : pay())
    }),
  )
  const address = await serve(t, (request, response) => {
    const next = (error: unknown) => response.writeHead(error instanceof LeaseLost ? 503 : 502).end()
    return route(request, response, request.url === '/next' ? next : undefined)
  })
  const statuses = []
  for (const path of ['/', '/next', '/both'])
    statuses.push((await fetch(address + path, { headers: lease.headers })).status)
  assert.deepEqual([statuses, await isPaid(1)], [[500, 503, 412], false])
})
