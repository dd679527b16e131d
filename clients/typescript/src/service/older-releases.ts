/**
 * What the schemas and gateways of older releases lack, and what the client does without it.
 *
 *     up to  lacks                            the client                            in
 *     0.1.1  renew_many                       renews each lease by itself           renewal-batches.ts
 *     0.1.1  `failed` of a release            releases again without it             postgres.ts, gateway.ts
 *     0.1.1  `once`                           sends it only if it is set            postgres.ts
 *     0.1.1  enter_session                    checks a script only at its start     guard/guard.ts
 *     0.1.2  skip_reason                      gives no reason for a skip            postgres.ts
 *     0.1.3  complete, has_succeeded          takes a clean release for a success   this file, gateway.ts
 *     0.1.3  `backfill`                       sends it only if it is true           this file, gateway.ts
 *     0.1.4  `exactly_once`                   sends it only if it is true           this file, gateway.ts
 *     0.1.4  end_run                          releases, and reads what was stored   this file
 *     0.1.4  renewal of any ZooKeeper lease   follows the gateway's redirect        connection/http.ts
 *     0.1.4  left_open                        warns, and goes by the command tags   lease/transactions.ts
 *     0.1.6  a verdict for `once`             takes a clean release for a success   this file, gateway.ts
 *
 * The client never queries a version. It sends the newest request, and falls back if the server rejects it.
 */
import { isOldSchema, type Connections } from '../connection/pool.ts'
import { OpenTransactionError } from '../lease/errors.ts'
import type { Grant, RunReport, Verdict } from '../lease/grant.ts'
import { refusalReason } from '../lease/refusal-reasons.ts'
import type { Fence } from '../lease/token.ts'
import { unknownOutcome, verdictOfRelease } from './verdict.ts'

/** An older `end_run` accepts a lease of `once`, but misjudges it. This function came with the fix. */
export const JUDGES_ONCE = "to_regproc('fencegate.has_written') is not null"

export function flagArgument(name: 'backfill' | 'exactly_once', isSet: boolean | undefined): string {
  return isSet ? `, ${name} => true` : ''
}

export async function endRunOnOldSchema(
  connections: Connections,
  fence: Fence,
  report: RunReport,
  release: Grant['release'],
): Promise<Verdict> {
  if (!report.isScheduled) return endOnce(fence, report, release)
  const call = async (name: 'complete' | 'has_succeeded') => {
    const text = `select case when fencegate.${name}($1::text, $2::text) then 'yes' end`
    try {
      const { row } = await connections.queryWithRetry({
        text,
        values: [fence.name, fence.token],
        lane: 'release',
      })
      return row[0] === 'yes'
    } catch (error) {
      if (isOldSchema(error) || refusalReason(error)) return undefined
      throw error
    }
  }
  // `release` turns this into a failure if it finds an open transaction. A retry must not undo that.
  const ending = { failed: report.failed || report.calledComplete }
  // The lease may expire before the readers end, and the job would then run again.
  if (report.hasReaders && !ending.failed) await call('complete')
  const wasHeld = report.hasReaders || (await release(ending).finally(() => (report.failed = ending.failed)))
  const hasSucceeded = (await call('has_succeeded')) ?? (wasHeld && !ending.failed)
  return verdictOfRelease(fence.name, report, { hasSucceeded, wasHeld })
}

async function endOnce({ name }: Fence, report: RunReport, release: Grant['release']): Promise<Verdict> {
  const ending = { failed: report.failed }
  try {
    const wasHeld = report.hasReaders || (await release(ending))
    return verdictOfRelease(name, report, { hasSucceeded: wasHeld && !ending.failed, wasHeld })
  } catch (error) {
    report.failed = ending.failed
    // A later attempt could not tell this release from a loss.
    throw error instanceof OpenTransactionError ? error : unknownOutcome(name, error)
  }
}
