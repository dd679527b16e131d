/** The reasons for which the database refuses a token. A new reason is one more entry of the table. */
import { sqlstate } from './errors.ts'

export interface RefusalReason {
  sqlstate: string
  /** Whether the lease is over. Otherwise its token writes again after a renewal. */
  isFinal: boolean
  /** The problem details of a gateway and of `route`. */
  problem: { name: string; status: number; title: string; detail: string }
}

export const STALE: RefusalReason = {
  sqlstate: 'ZF001',
  isFinal: true,
  problem: {
    name: 'token-stale',
    status: 412,
    title: 'The fencing token is stale',
    detail: 'acquire the fence again',
  },
}

export const REFUSAL_REASONS: readonly RefusalReason[] = [
  STALE,
  {
    sqlstate: 'ZF002',
    isFinal: false,
    problem: {
      name: 'token-not-renewed',
      status: 409,
      title: 'The lease was not renewed since the database restarted',
      detail: 'renew the lease, then try again',
    },
  },
]

/** Returns undefined unless the error, or its cause, is the refusal of a token. */
export function refusalReason(error: unknown): RefusalReason | undefined {
  const state = sqlstate(error)
  return REFUSAL_REASONS.find((reason) => reason.sqlstate === state)
}
