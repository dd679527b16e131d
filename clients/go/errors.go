package fencegate

import "fencegate.invalid/fencegate/internal/lease"

// Test for these errors with [errors.Is]. No error of this package contains a token.
var (
	// ErrLockHeld means that another client held the lock until the end of [Wait], or of the context's time.
	ErrLockHeld = lease.ErrLockHeld
	// ErrLeaseLost means that another client may have the lock. Begin again: lock, read, write.
	ErrLeaseLost = lease.ErrLost
	// ErrNoLease means that a guarded pool got a statement whose context has no lease of its database.
	ErrNoLease = lease.ErrNoLease
	// ErrUnguardable means that the guard could not keep all writes of a statement under the lease.
	ErrUnguardable = lease.ErrUnguardable
	// ErrUncommitted means that the work returned without ending a transaction that has written, or
	// without committing a transaction with [Lease.Complete].
	ErrUncommitted = lease.ErrUncommitted
	// ErrAlreadyCompleted means that an earlier transaction of this run has committed [Lease.Complete], so the
	// job has succeeded. Roll the present transaction back, and do not retry it.
	ErrAlreadyCompleted = lease.ErrAlreadyCompleted
	// ErrOutcomeUnknown means that a statement or a transaction may have been committed or not, or that
	// [Client.OnceFor] got no verdict on its run. The commit may still be running, so a read proves nothing
	// until you have a new lease. Test for this error before [ErrLeaseLost].
	ErrOutcomeUnknown = lease.ErrOutcomeUnknown
	// ErrNoAnswer means that the database did not answer a request of the client itself.
	ErrNoAnswer = lease.ErrNoAnswer
	// ErrMalformedToken means that [Client.Adopt] got a text that is no token.
	ErrMalformedToken = lease.ErrMalformedToken
	// ErrClosed means that [Client.Close] was called.
	ErrClosed = lease.ErrClosed
)
