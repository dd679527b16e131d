const { Client, LockHeld } = require('fencegate')
const { Pool } = require('pg')

test('a lock', async () => {
  const pool = new Pool({ connectionString: process.env.DATABASE_URL })
  const locks = new Client(pool)
  await locks.migrate()
  await locks.lock(`jest-${process.pid}`, async ({ name }) => {
    await pool.query('select 1')
    await expect(locks.lock(name, { wait: 0, guard: false })).rejects.toBeInstanceOf(LockHeld)
  })
  await Promise.all([pool.end(), locks.close()])
})
