/** The holder of a lock, as the database or a gateway shows it to other clients. */

/** The result of `holder`. */
export interface Holder {
  /** The holder's description of itself. */
  label: string
  /**
   * The number of the holder's token, as text. Undefined if the holder has no token, for example because it
   * holds the lock in etcd without fencegate.
   */
  number: string | undefined
  /** The service that granted the lock, such as `postgres` or `etcd`. */
  lockService: string
  /** When the holder got its token. Undefined if it has no token. */
  grantedAt: Date | undefined
  /** The milliseconds until the lock expires, unless it is renewed. Undefined if that is not known. */
  expiresIn: number | undefined
}

/** The response to `GET /v1/fences/NAME`. */
export interface FenceStatus {
  held: boolean
  label: string
  number: string
  lock_service: string
  granted_at: string | null
  expires_in_ms: number | null
  holder?: { external: boolean } | null
}

/** Returns a FenceStatus as JSON, or no row for an unknown fence. */
export const FENCE_STATUS = `select row_to_json(status)::text from (
  select held, coalesce(label, '') as label, number::text, coalesce(service, '') as lock_service, granted_at,
    floor(extract(epoch from expires_at - clock_timestamp()) * 1000) as expires_in_ms
  from fencegate.fences where name = $1) status`

export function holderIn(status: FenceStatus): Holder | undefined {
  if (!status.held) return undefined
  // The fence's token is an earlier holder's if the lock is that of a program without fencegate.
  const grantedAt = status.holder?.external ? null : status.granted_at
  return {
    label: status.label,
    number: grantedAt === null ? undefined : status.number,
    lockService: status.lock_service,
    grantedAt: grantedAt === null ? undefined : new Date(grantedAt),
    expiresIn: status.expires_in_ms === null ? undefined : Math.max(status.expires_in_ms, 0),
  }
}
