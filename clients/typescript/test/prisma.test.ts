/** Prisma sends the requests of one tick together. Each has to keep the leases of its caller. */
import assert from 'node:assert/strict'
import { after, describe, test } from 'node:test'
import { PrismaInstrumentation } from '@prisma/instrumentation'
import { connect } from './libraries.js'
import { fence, isPaid, other, steal, url } from './setup.js'

const libraries = await connect(url, { max: 3 })
const { prisma, clients } = libraries
after(() => libraries.end())

const patient = { maxWait: 60_000, timeout: 60_000 }
const payment = (id: number) => ({ where: { id }, data: { paid: true } })
const withSetting = prisma.$extends({
  query: {
    async $allOperations({ args, query }) {
      const setting = prisma.$executeRaw`select set_config('app.tenant', '7', true)`
      return ((await prisma.$transaction([setting, query(args)], patient)) as unknown[])[1]
    },
  },
})

/** Each waits for `start`, and then pays the invoice. */
const writes: Record<string, (id: number, start: () => Promise<void>) => Promise<unknown>> = {
  'a batch': (id, start) =>
    start().then(() =>
      prisma.$transaction(
        [id, id].map((id) => prisma.invoice.update(payment(id))),
        patient,
      ),
    ),
  'a batch of one': (id, start) =>
    start().then(() => prisma.$transaction([prisma.invoice.update(payment(id))], patient)),
  'an interactive transaction': (id, start) =>
    prisma.$transaction((tx) => start().then(() => tx.invoice.update(payment(id))), patient),
  'an extension that makes a batch': (id, start) =>
    start().then(() => withSetting.invoice.update(payment(id))),
}

/** Returns a function whose two callers go on in the same tick. */
function meetingPoint(): () => Promise<void> {
  const waiting: (() => void)[] = []
  return () => new Promise((resolve) => waiting.push(resolve) === 2 && waiting.forEach((each) => each()))
}

for (const isTraced of [false, true]) {
  describe(isTraced ? 'beside a tracer that started after the first lock' : 'without a tracer', () => {
    for (const [name, write] of Object.entries(writes)) {
      for (const staleFirst of [false, true]) {
        test(`${name} under a lost lock, ${staleFirst ? 'before' : 'after'} one without a lock`, async () => {
          if (isTraced) new PrismaInstrumentation().enable()
          await other.query('update invoice set paid = false')
          const lease = await clients.pool.lock(fence(), { guard: false })
          await steal(lease.name)
          const start = meetingPoint()
          const calls = [() => write(1, start), () => assert.rejects(lease.wrap(write)(2, start))]
          await Promise.all((staleFirst ? calls.reverse() : calls).map((call) => call()))
          assert.deepEqual([await isPaid(1), await isPaid(2)], [true, false])
        })
      }
    }
  })
}
