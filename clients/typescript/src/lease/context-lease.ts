/** The part of a `Lease` that the context needs, so that it can keep leases without importing their class. */

/**
 * A lease is held until its release, or until the server says that it is lost. A release that finds another
 * holder ends as lost, too. A missed deadline only aborts the signal: the database knows who holds the lock.
 */
export type LeaseState = 'held' | 'lost' | 'released'

/** A lease as the context, the leaders and returned work see it. Only `Lease` implements this. */
export interface ContextLease {
  readonly name: string
  readonly state: LeaseState
  readonly isOver: boolean
  readonly database: object | undefined
  isServingRequest?: () => boolean
}
