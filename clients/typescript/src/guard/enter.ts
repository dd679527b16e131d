/** `lease.enter`, for the transactions of pools and drivers that the guard does not see. */
import { arrayOf, type Transaction } from '../drivers.ts'
import { surviveErrors } from '../lease/errors.ts'
import type { Fence } from '../lease/token.ts'

const ENTER = `select count(*) from unnest($1::text::text[], $2::text::text[]) held(fence, token)
  where fencegate.enter(fence, token)`
/**
 * Outside a transaction block, the end of `enter` has given the fence up. Postgres cannot tell before that.
 */
const IS_ENTERED = `select case
  when string_to_array(current_setting('fencegate.token', true), ' ') && string_to_array($1, ' ')
  then 'T' end`

/** Shows the tokens in the open transaction `tx`. */
export async function enter(tx: Transaction, fences: readonly Fence[]): Promise<void> {
  surviveErrors(tx)
  const tokens = fences.map(({ token }) => token)
  await firstValue(tx, ENTER, [arrayOf(fences.map(({ name }) => name)), arrayOf(tokens)])
  const status = (tx as { getTransactionStatus?(): string | null }).getTransactionStatus?.()
  if ((status ?? (await firstValue(tx, IS_ENTERED, [tokens.join(' ')]))) !== 'T') {
    throw new TypeError('this is no open transaction: begin one, then enter the fence')
  }
}

async function firstValue(tx: Transaction, text: string, values: string[]): Promise<unknown> {
  const result = await run(tx, text, values)
  const rows = (Array.isArray(result) ? result : (result as { rows: unknown[] }).rows) as object[]
  return Object.values(rows[0] ?? {})[0]
}

function run(tx: Transaction, text: string, values: string[]): PromiseLike<unknown> {
  if ('unsafe' in tx) return tx.unsafe(text, values as never[])
  if ('$queryRawUnsafe' in tx) return tx.$queryRawUnsafe(text, ...values)
  if ('raw' in tx) return tx.raw(text.replace(/\$\d/g, '?'), values)
  if ('executeQuery' in tx) {
    return tx.executeQuery({
      sql: text,
      parameters: values,
      query: { kind: 'RawNode' },
      queryId: {},
    } as never)
  }
  if ('execute' in tx) {
    return tx.execute({ getSQL: () => ({ toQuery: () => ({ sql: text, params: values }) }) } as never)
  }
  return tx.query(text, values)
}
