package guard

import (
	"errors"
	"strings"
)

// The package fencegate exports and explains these.
var (
	ErrNoLease = errors.New(
		"fencegate: the statement's context has no lease: pass the context of the work, or Unguarded(ctx)")
	ErrUnguardable    = errors.New("fencegate: the statement cannot be guarded")
	ErrOutcomeUnknown = errors.New(
		"fencegate: the connection broke during the commit, so its outcome is unknown")
)

// SQLState returns the code of an error from Postgres, or "".
func SQLState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}

// IsRefusal reports whether Postgres has refused a token: it is stale, or was not renewed after a restart.
func IsRefusal(err error) bool {
	state := SQLState(err)
	return state == "ZF001" || state == "ZF002"
}

// IsDisconnection reports whether Postgres or a pooler has ended or refused the connection.
func IsDisconnection(err error) bool {
	state := SQLState(err)
	return strings.HasPrefix(state, "08") || strings.HasPrefix(state, "57P") ||
		state == "53300" || state == "25P03"
}
