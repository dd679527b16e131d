package fencegate

import "fencegate.invalid/fencegate/internal/lease"

// Test for these errors with [errors.Is]. No error of this package contains a token.
var (
	// ErrLockHeld means that another client still held the lock when [Wait] or the context's deadline ran
	// out, or that the caller's context already holds the lock.
	ErrLockHeld = lease.ErrLockHeld
	// ErrLeaseLost means that another client may have the lock. Acquire it again, and reread your data before
	// you repeat the work. Earlier commits stay, and [Client.Do] can return this error after all your writes
	// have committed.
	ErrLeaseLost = lease.ErrLost
	// ErrNoLease means that a guarded pool got a statement whose context has no lease of its database.
	ErrNoLease = lease.ErrNoLease
	// ErrUnguardable means that the guard rejected a statement because some of its writes could escape the
	// lease. An example is a script that goes on after it has ended the open transaction.
	ErrUnguardable = lease.ErrUnguardable
	// ErrUncommitted means that the work returned without a commit that it needed. Either a transaction that
	// had written was still open, or a run of [Client.OnceFor] had to commit a transaction with
	// [Lease.Complete], and did not. Earlier commits stay.
	ErrUncommitted = lease.ErrUncommitted
	// ErrAlreadyCompleted means that the job has already succeeded: an earlier transaction of this run called
	// [Lease.Complete], and committed. Roll the current transaction back, and do not retry it.
	ErrAlreadyCompleted = lease.ErrAlreadyCompleted
	// ErrOutcomeUnknown means that the client could not find out whether a write, a commit or a run of
	// [Client.OnceFor] has succeeded. The write may still be running, so acquire the lock again before you
	// read your data. One error can match both this and [ErrLeaseLost], so test for this one first.
	ErrOutcomeUnknown = lease.ErrOutcomeUnknown
	// ErrNoAnswer means that the database did not respond to one of the client's own requests, such as an
	// acquisition. The request may still have been executed.
	ErrNoAnswer = lease.ErrNoAnswer
	// ErrMalformedToken means that [Client.Adopt] got a text that is no token.
	ErrMalformedToken = lease.ErrMalformedToken
	// ErrClosed means that [Client.Close] was called.
	ErrClosed = lease.ErrClosed
)
