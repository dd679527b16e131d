package lease

import (
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"strings"
)

// The package fencegate exports and explains these.
var (
	ErrLockHeld = errors.New("fencegate: the lock is held")
	ErrLost     = errors.New("fencegate: the lease was lost")
	ErrNoLease  = errors.New("fencegate: the statement's context has no lease: pass the context of the work, " +
		"or Unguarded(ctx) if the statement needs no lock")
	ErrUnguardable    = errors.New("fencegate: the statement cannot be guarded")
	ErrUncommitted    = errors.New("fencegate: a transaction was not committed")
	ErrOutcomeUnknown = errors.New("fencegate: a commit got no answer, so its outcome is unknown " +
		"(before you repeat a write, acquire a new lease, and then read whether it is stored)")
	ErrAlreadyCompleted = errors.New("fencegate: the run has succeeded")
	ErrNoAnswer         = errors.New("fencegate: no answer from the database")
	ErrMalformedToken   = errors.New("fencegate: this is not a token: pass the result of Lease.Token as it is")
	ErrClosed           = errors.New("fencegate: the client is closed")
)

// ErrLoginSuspended counts as an outage, because the rotation of a password may cause it.
var ErrLoginSuspended = errors.New("fencegate: the database rejects a login that has worked before")

// alreadyCompleted is the SQLSTATE of a complete that an earlier transaction has committed.
const alreadyCompleted = "ZF008"

// SQLState returns the code of an error from Postgres, or "".
func SQLState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}

// IsDenied reports whether the role lacks a privilege.
func IsDenied(err error) bool { return SQLState(err) == "42501" }

// IsRejectedLogin reports whether Postgres has rejected the role or its password. A login that the driver
// aborts has no SQLSTATE, so a leader logs a warning and keeps trying.
func IsRejectedLogin(err error) bool { return strings.HasPrefix(SQLState(err), "28") }

// NameMissingGrant adds the remedy to the error of a statement that calls one of fencegate's functions.
func NameMissingGrant(err error) error {
	if !IsDenied(err) {
		return err
	}
	return fmt.Errorf("fencegate: the current role needs `grant usage on schema fencegate to ROLE`: %w", err)
}

// IsDisconnection reports whether Postgres or a pooler has ended or refused the connection.
func IsDisconnection(err error) bool {
	state := SQLState(err)
	return strings.HasPrefix(state, "08") || strings.HasPrefix(state, "57P") ||
		state == "53300" || state == "25P03"
}

// IsFatal reports whether Postgres or a pooler has ended the session with this error. A pooler sends a
// SQLSTATE of its own, also after the commit, so the code does not tell what has happened.
func IsFatal(err error) bool {
	var coded interface{ SQLState() string }
	if !errors.As(err, &coded) {
		return false
	}
	// The drivers have no method for it. Severity is in the server's language, but some poolers send no other.
	fields := reflect.Indirect(reflect.ValueOf(coded))
	if fields.Kind() != reflect.Struct {
		return false
	}
	for _, name := range []string{"Severity", "SeverityUnlocalized"} {
		if severity := fields.FieldByName(name).String(); severity == "FATAL" || severity == "PANIC" {
			return true
		}
	}
	return false
}

// IsOutage reports whether a connection broke, or could not be made. The error does not say which connection.
func IsOutage(err error) bool {
	if err == nil {
		return false
	}
	var network *net.OpError
	return IsDisconnection(err) || errors.Is(err, ErrNoAnswer) || errors.Is(err, ErrOutcomeUnknown) ||
		errors.Is(err, ErrLoginSuspended) || errors.Is(err, driver.ErrBadConn) ||
		errors.Is(err, io.ErrUnexpectedEOF) || errors.As(err, &network)
}

// IsUnanswered reports whether a request of the application may have got no response.
func IsUnanswered(err error) bool {
	// pgx's errors about its connection have this method. Its result is no proof: a commit whose response
	// was lost can fail with "conn closed", which claims that nothing was sent.
	var ofPgx interface{ SafeToRetry() bool }
	return IsOutage(err) || IsFatal(err) || errors.Is(err, io.EOF) || errors.As(err, &ofPgx)
}
