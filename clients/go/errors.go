package fencegate

import (
	"database/sql/driver"
	"errors"
	"io"
	"net"

	"fencegate.invalid/fencegate/internal/guard"
)

// Test for these errors with [errors.Is]. No error of this package contains a token.
var (
	// ErrLockHeld means that another client held the lock during all of [Wait].
	ErrLockHeld = errors.New("fencegate: the lock is held")
	// ErrLeaseLost means that another client may have the lock. Begin again: lock, read, write.
	ErrLeaseLost = errors.New("fencegate: the lease was lost")
	// ErrNoLease means that a guarded pool got a statement whose context has no lease of its database.
	ErrNoLease = guard.ErrNoLease
	// ErrUnguardable means that the guard could not keep all writes of a statement under the lease.
	ErrUnguardable = guard.ErrUnguardable
	// ErrOutcomeUnknown means that a statement in autocommit may have been committed or not.
	ErrOutcomeUnknown = guard.ErrOutcomeUnknown
	// ErrNoAnswer means that the database did not answer a request of the client itself.
	ErrNoAnswer = errors.New("fencegate: no answer from the database")
	// ErrMalformedToken means that [Client.Adopt] got a text that is no token.
	ErrMalformedToken = errors.New("fencegate: this is no token: pass the result of Lease.Token as it is")
	// ErrClosed means that [Client.Close] was called.
	ErrClosed = errors.New("fencegate: the client is closed")
)

// isOutage reports whether a connection broke, or could not be made.
func isOutage(err error) bool {
	var network *net.OpError
	return guard.IsDisconnection(err) || errors.Is(err, ErrNoAnswer) || errors.Is(err, ErrOutcomeUnknown) ||
		errors.Is(err, driver.ErrBadConn) || errors.Is(err, io.ErrUnexpectedEOF) || errors.As(err, &network)
}
