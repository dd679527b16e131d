const { Client } = require('pg')

async function pay() {
  const client = new Client(process.env.DATABASE_URL)
  await client.connect()
  await client.query('select paid from invoice where id = 7')
  await client.query('update invoice set paid = true where id = 7')
  await client.end()
}

pay()
