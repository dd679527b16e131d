// The invoice service. It holds no lock: it writes under the lease of its caller.
import express from 'express'
import { Client } from 'fencegate'
import pg from 'pg'

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL })
// This service writes only for holders, so a write that no lease reaches is an error.
const locks = new Client(pool, { requireLease: true })

/**
 * @param {express.Request} request
 * @param {express.Response} response
 */
async function pay(request, response) {
  const update = 'update example_service_invoice set paid_by = $1 where id = $2'
  await pool.query(update, [request.query.by, request.params.id])
  response.sendStatus(204)
}

const app = express()
// The service names the fence. The caller only sends its token, in the header Fencing-Token.
app.post('/invoices/:id/pay', locks.route('billing', pay))
const server = app.listen(Number(process.env.PORT), '127.0.0.1', () => {
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address())
  console.log(`The service listens at http://127.0.0.1:${port}`)
})
