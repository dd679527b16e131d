/** `npx fencegate status` and `npx fencegate history` */

export interface Notice {
  code: string
  message: string
  hint?: string
}

/** What the commands use of a `Client` of node-postgres. */
export interface Connection {
  connect(): Promise<void>
  on(event: 'notice' | 'error', listener: (notice: Notice) => void): void
  query(text: string, values?: string[]): Promise<{ rows: Record<string, string | null>[] }>
  end(): Promise<void>
}

const MAX_HOLDERS = 1000
const MAX_REFUSALS = 10

const SECONDS: Record<string, number> = { ms: 0.001, s: 1, m: 60, min: 60, h: 3600, d: 86_400, w: 604_800 }

const time = (column: string) => `date_trunc('second', ${column})::text`

export async function showStatus(connection: Connection): Promise<void> {
  const holders = await connection.query(
    `select name as fence, number::text, label as holder, service, ${time('granted_at')} as since,
            ${time('expires_at')} as expires
       from fencegate.fences where held order by name limit ${MAX_HOLDERS + 1}`,
  )
  printTable(holders.rows.slice(0, MAX_HOLDERS), 'no fence is held')
  if (holders.rows.length > MAX_HOLDERS) console.log('... the view fencegate.fences has the others')
  const refusals = await connection.query(
    `select ${time('at')} as refused, fence,
            case when reason = 'stale' and presented = current then 'released' else reason end as reason,
            presented::text, current::text, client, count::text
       from fencegate.rejections order by id desc limit ${MAX_REFUSALS}`,
  )
  console.log()
  printTable(refusals.rows, 'no write was refused')
}

/** Throws an error if no run has succeeded within `expected`. */
export async function showHistory(
  connection: Connection,
  fence: string,
  limit: string,
  expected: { text: string; seconds: number } | undefined,
): Promise<void> {
  const holders = await connection.query(
    `select h.number::text, label as holder, ${time('granted_at')} as "from", ${time('ended_at')} as "to",
            outcome, exit_code::text as "exit code"
       from fencegate.history h where fence = $1 order by h.number desc limit $2`,
    [fence, limit],
  )
  printTable(holders.rows, `${printable(fence)} has no history`)
  if (!expected) return
  const successes = await connection.query(
    `select from fencegate.history
      where fence = $1 and outcome = 'released' and extract(epoch from now() - ended_at) <= $2 limit 1`,
    [fence, String(expected.seconds)],
  )
  if (successes.rows.length === 0) {
    const error = new Error(`no run of ${printable(fence)} has succeeded within ${expected.text}`)
    const hint = 'The history leaves out locks of less than a second. To have each run count, use `once`.'
    throw Object.assign(error, { hint })
  }
}

/** Returns the seconds in a text such as `25h` or `1h 30m`. A bare number is seconds. */
export function parseDuration(text: string): number {
  let seconds = 0
  const rest = text.replace(/(\d+(?:\.\d+)?)\s*([a-z]*)\s*/g, (_, count: string, unit: string) => {
    seconds += Number(count) * (SECONDS[unit || 's'] ?? NaN)
    return ''
  })
  if (rest.trim() === '' && seconds > 0) return seconds
  throw new Error('--expect is a time above 0, such as 90s, 15m, 25h or 7d')
}

/** Labels come from other programs, and must not control the terminal. */
export function printable(text: string): string {
  const escape = (character: string) => `\\u{${character.codePointAt(0)?.toString(16)}}`
  return text.replace(/[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu, escape)
}

function printTable(rows: readonly Record<string, string | null>[], ifEmpty: string): void {
  if (!rows[0]) return console.log(ifEmpty)
  const titles = Object.keys(rows[0]).map((title) => title.toUpperCase())
  const lines = [titles, ...rows.map((row) => Object.values(row).map((value) => printable(value ?? '-')))]
  const widths = titles.map((_, column) =>
    lines.reduce((most, line) => Math.max(most, line[column]?.length ?? 0), 0),
  )
  for (const line of lines) {
    console.log(
      line
        .map((cell, column) => cell.padEnd(widths[column] ?? 0))
        .join('  ')
        .trimEnd(),
    )
  }
}
