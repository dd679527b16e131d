/** A script that commits leaves no token on its connection, however its last transaction ends. */
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { Client } from 'fencegate'
import pg from 'pg'
import { fence, one, other, url } from './setup.js'

const STARTS = { 'in autocommit': [], 'in a transaction': ['begin', 'select 1'] }
const ENDINGS = { open: '', failed: '; select 1 / 0' }

for (const [start, statements] of Object.entries(STARTS)) {
  for (const [ending, tail] of Object.entries(ENDINGS)) {
    for (const end of ['commit', 'rollback']) {
      test(`a script ${start} leaves its transaction ${ending}, and a ${end} follows`, async (t) => {
        const name = fence()
        await other.query(`create table "${name}" (id int)`)
        await other.query('select fencegate.protect($1, fence => $2)', [`"${name}"`, name])
        const add = (id: number) => `insert into "${name}" values (${id})`
        const pool = new pg.Pool({ connectionString: url, max: 1 })
        const locks = new Client(pool)
        t.after(() => Promise.all([locks.close(), pool.end()]))

        await locks.lock(name, async () => {
          const connection = await pool.connect()
          for (const statement of statements) await connection.query(statement)
          await connection.query(`${add(1)}; commit; begin; ${add(2)}${tail}`).catch(() => undefined)
          await connection.query(end)
          connection.release()
        })

        await assert.rejects(pool.query(add(3)), /has no token/)
        const rows = await one(`select array_agg(id order by id) from "${name}"`)
        assert.deepEqual(rows, ending === 'open' && end === 'commit' ? [1, 2] : [1])
      })
    }
  }
}
