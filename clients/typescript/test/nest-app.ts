/**
 * The recipe for NestJS in examples/schedulers, with seconds for hours. The test turns the calendar. DELAY
 * sets this instance's clock back.
 */
import 'reflect-metadata'
import { setTimeout as sleep } from 'node:timers/promises'
import { Inject, Injectable, Module } from '@nestjs/common'
import { NestFactory } from '@nestjs/core'
import { Cron, ScheduleModule } from '@nestjs/schedule'
import { Client, type Lease } from 'fencegate'
import pg from 'pg'

const { DATABASE_URL, FENCE = '', DELAY } = process.env
const pool = new pg.Pool({ connectionString: DATABASE_URL })

/** The first run of each day fails. Every tenth day, the process is killed instead. */
async function sendReport(day: string, { token }: Lease): Promise<void> {
  const earlier = await pool.query('select from report where day = $1', [day])
  await pool.query('insert into report values ($1, $2)', [day, token.split('-')[0]])
  if (earlier.rowCount) return
  if (day.endsWith('2')) process.kill(process.pid, 'SIGKILL')
  throw new Error('the first run fails')
}

@Injectable()
class Reports {
  @Inject(Client) private readonly locks!: Client

  @Cron('* * * * * *', { timeZone: 'UTC' })
  async send(): Promise<void> {
    await sleep(Number(DELAY))
    const { rows } = await pool.query<{ today: string }>('select today::text from calendar')
    const now = Date.parse(rows[0]!.today)
    for (let age = 6; age >= 0; age--) {
      const day = new Date(now - age * 86_400_000).toISOString().slice(0, 10)
      await this.locks
        .onceFor(FENCE, day, { backfill: true, ttl: 2000 }, (lease) => sendReport(day, lease))
        .catch(console.error)
    }
  }
}

@Module({
  imports: [ScheduleModule.forRoot()],
  providers: [Reports, { provide: Client, useValue: new Client(pool) }],
})
class App {}

await NestFactory.createApplicationContext(App, { logger: false })
