/** `lease.enter` and `lease.complete`, for the transactions of any pool or driver. */
import type { Transaction } from '../drivers.ts'
import { surviveErrors } from '../lease/errors.ts'
import { arraysOf, type Fence } from '../lease/token.ts'

// These statements select only nulls, so that the application's custom type parsers never see a value.
const HELD = 'unnest($1::text::text[], $2::text::text[]) held(fence, token)'
const ENTER = `select null as done from ${HELD} where fencegate.enter(fence, token)`
const COMPLETE = `select null as done from ${HELD} where fencegate.complete(fence, token)`
/**
 * Returns a row if the connection is still in the transaction that has entered the fences. In autocommit
 * mode, that transaction ends with ENTER, which then guards nothing. Postgres cannot detect this during
 * ENTER, so a second query must check, unless the driver reports its transaction status.
 */
const IS_ENTERED = `select null as entered
  where string_to_array(current_setting('fencegate.token', true), ' ') && string_to_array($1, ' ')`

/**
 * Guards the open transaction `tx`: Postgres checks each token, and makes a takeover wait for `tx` or
 * terminate it. Throws the driver's error if a token is refused, and a TypeError if no transaction is open.
 */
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
  // `enter` throws if no transaction is open. The success would otherwise commit without the job's writes.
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
