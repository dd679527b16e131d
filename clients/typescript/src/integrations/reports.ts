/** `npx fencegate status` and `npx fencegate history` */
import type { Notice } from '../drivers.ts'
import { printable } from '../lease/errors.ts'

/** What the commands use of a `Client` of node-postgres. */
export interface Connection {
  connect(): Promise<void>
  on(event: 'notice' | 'error', listener: (notice: Notice) => void): void
  query(text: string, values?: (string | null)[]): Promise<{ rows: Record<string, string | null>[] }>
  end(): Promise<void>
}

/** The units that the CLI `fencegate` reads, and their seconds. */
const UNITS: [RegExp, number][] = [
  [/^(ms|msec|millis)$/, 0.001],
  [/^(s|secs?|seconds?)?$/, 1],
  [/^(m|mins?|minutes?)$/, 60],
  [/^(h|hrs?|hours?)$/, 3600],
  [/^(d|days?)$/, 86_400],
  [/^(w|wks?|weeks?)$/, 604_800],
  [/^months?$/, 2_630_016],
  [/^(y|yrs?|years?)$/, 31_557_600],
]

export async function showStatus(
  connection: Connection,
  fence: string | undefined,
  limit: string,
): Promise<void> {
  console.log(await report(connection, 'status_report($1, $2)', [fence ?? null, limit]))
}

/** Throws an error if no run has succeeded within `expectedSeconds`. */
export async function showHistory(
  connection: Connection,
  fence: string,
  limit: string,
  expectedSeconds: number | undefined,
): Promise<void> {
  const history = await report(connection, 'history_report($1, $2)', [fence, limit])
  if (history) console.log(history)
  if (expectedSeconds === undefined) {
    if (!history) console.error(`${printable(fence)} has no history`)
    return
  }
  const values = [fence, String(expectedSeconds)]
  const overdue = await report(connection, 'overdue_report($1, make_interval(secs => $2))', values)
  const [message, ...hint] = overdue.split('\n')
  if (message) throw Object.assign(new Error(message), { hint: hint.join('\n') })
}

/** Returns the text of a function in sql/reports. Its labels come from other programs. */
async function report(connection: Connection, call: string, values: (string | null)[]): Promise<string> {
  const { rows } = await connection.query(`select line from fencegate.${call} line`, values)
  return rows.map(({ line }) => printable(line ?? '')).join('\n')
}

/** Returns the seconds in a text such as `25h` or `1h 30m`. A bare number is seconds. */
export function parseDuration(text: string): number {
  let seconds = 0
  const rest = text.replace(/(\d+(?:\.\d+)?)\s*([a-z]*)\s*/g, (_, count: string, unit: string) => {
    seconds += Number(count) * (UNITS.find(([spellings]) => spellings.test(unit))?.[1] ?? NaN)
    return ''
  })
  if (rest.trim() === '' && seconds > 0) return seconds
  throw new Error('--expect must be a time above 0, such as 90s, 15m, 25h or 7d')
}
