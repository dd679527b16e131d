/** The end of a run whose work has returned. `fencegate.end_run` gives the verdict. */
import { setTimeout as sleep } from 'node:timers/promises'
import { now } from '../lease/clock.ts'
import { OpenTransactionError, OutcomeUnknown, sqlstate } from '../lease/errors.ts'
import type { RunReport, Verdict } from '../lease/grant.ts'
import { isTransient } from './acquisition.ts'

/** For how long a job waits for a server that is out of reach, at its start and at its end. */
export const MAX_OUTAGE = 30_000
export const OUTAGE_PAUSE = 500

const LOCK_NOT_AVAILABLE = '55P03'

/** A gateway sends only the reason. */
const DETAILS = new Map([
  ['not-completed', 'did not commit a transaction that calls complete'],
  ['open-transaction', 'left a transaction open that had written'],
])

/** Repeats the request through an outage. Throws an error if it gets no verdict. */
export async function awaitVerdict(
  name: string,
  request: () => Promise<Verdict | undefined>,
): Promise<Verdict> {
  for (const deadline = now() + MAX_OUTAGE; ; await sleep(OUTAGE_PAUSE)) {
    try {
      const verdict = await request()
      if (verdict) return verdict
      break
    } catch (error) {
      if (error instanceof OpenTransactionError) throw error
      const mayPass = isTransient(error) || sqlstate(error) === LOCK_NOT_AVAILABLE
      if (!mayPass || now() >= deadline) throw unknownOutcome(name, error)
    }
  }
  throw unknownOutcome(name, 'the gateway gave no verdict')
}

/**
 * Returns the verdict after a release through a gateway. Such a release reports a call of `complete` as a
 * failure, which a committed call outweighs.
 */
export function verdictOfRelease(
  name: string,
  { calledComplete }: RunReport,
  {
    hasSucceeded,
    wasHeld,
    reason = 'work-failed',
  }: { hasSucceeded: boolean; wasHeld: boolean; reason?: string | undefined },
): Verdict {
  if (reason === 'work-failed' && calledComplete && wasHeld) {
    const detail = `the job "${name}" called complete, but that transaction did not commit`
    return { hasSucceeded, reason: 'not-completed', detail }
  }
  const cause = DETAILS.get(reason) ?? 'ended before a success was stored'
  return { hasSucceeded, reason, detail: `the job "${name}" ${cause}: run it again` }
}

function unknownOutcome(name: string, cause: unknown): Error {
  const remedy = 'Retry the job, which is skipped if it is done'
  return new OutcomeUnknown(`the outcome of the job "${name}" is unknown: ${String(cause)}. ${remedy}`, cause)
}
