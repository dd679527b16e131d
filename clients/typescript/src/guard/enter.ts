/** `lease.enter` and `lease.complete`, for the transactions of any pool or driver. */
import type { Transaction } from '../drivers.ts'
import { surviveErrors } from '../lease/errors.ts'
import { arraysOf, type Fence } from '../lease/token.ts'

// These statements return only nulls: other values would pass through the application's type parsers.
const HELD = 'unnest($1::text::text[], $2::text::text[]) held(fence, token)'
const ENTER = `select null as done from ${HELD} where fencegate.enter(fence, token)`
const COMPLETE = `select null as done from ${HELD} where fencegate.complete(fence, token)`
/**
 * Outside a transaction block, the end of `enter` has given the fence up. Postgres cannot tell before that.
 */
const IS_ENTERED = `select null as entered
  where string_to_array(current_setting('fencegate.token', true), ' ') && string_to_array($1, ' ')`

/** Shows the tokens in the open transaction `tx`. */
export async function enter(tx: Transaction, fences: readonly Fence[]): Promise<void> {
  surviveErrors(tx)
  await run(tx, ENTER, arraysOf(fences))
  const status = (tx as { getTransactionStatus?(): string | null }).getTransactionStatus?.()
  const tokens = fences.map(({ token }) => token).join(' ')
  if (!(status ? status === 'T' : await hasRow(tx, IS_ENTERED, [tokens]))) {
    throw new TypeError('there is no open transaction: begin one, and call this inside it')
  }
}

/** Stores the success of a scheduled run in the open transaction `tx`. */
export async function complete(tx: Transaction, fences: readonly Fence[]): Promise<void> {
  // Outside a transaction, the success would be stored apart from the job's writes. `enter` refuses that.
  await enter(tx, fences)
  await run(tx, COMPLETE, arraysOf(fences))
}

async function hasRow(tx: Transaction, text: string, values: string[]): Promise<boolean> {
  const result = await run(tx, text, values)
  return (Array.isArray(result) ? result : (result as { rows: unknown[] }).rows).length > 0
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
