package fencegate

import (
	"errors"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"fencegate.invalid/fencegate/internal/lease"
	"fencegate.invalid/fencegate/internal/service"
)

const (
	defaultTTL = 30 * time.Second
	minTTL     = 100 * time.Millisecond
	maxTTL     = 24 * time.Hour
	maxLimit   = 1000
)

// Option changes how a lock is acquired and held.
type Option func(*settings) error

type settings = service.Request

// TTL sets how long the lock lasts after its holder stalls or dies, from 100 ms to one day. The client renews
// the lock in the background. The default is 30 seconds.
func TTL(ttl time.Duration) Option {
	return func(s *settings) error {
		s.TTL = ttl
		return require(minTTL <= ttl && ttl <= maxTTL, "the TTL must be from 100 ms to one day, not %v", ttl)
	}
}

// Wait sets how long to wait for another holder, after which the error is [ErrLockHeld]. Zero does not wait.
// By default only the context limits the wait, but it also fails 30 seconds into an outage.
//
// [Client.OnceFor] and [Client.OncePer] ignore this option. For OnceFor, use [WaitForRun].
func Wait(wait time.Duration) Option {
	return func(s *settings) error {
		s.Wait = max(wait, 0)
		return nil
	}
}

// WaitForRun sets how long [Client.OnceFor] waits if the job is running elsewhere. If that run fails, the job
// runs here. If it is still running after the wait, the error is [ErrLockHeld]. With zero, the default, the
// job is skipped at once.
func WaitForRun(wait time.Duration) Option {
	return func(s *settings) error {
		s.WaitForRun = max(wait, 0)
		return require(s.ScheduledFor != nil, "WaitForRun can only be used with OnceFor")
	}
}

// Backfill makes [Client.OnceFor] run the job even if a later time has succeeded. A time that has succeeded
// is still skipped.
func Backfill() Option {
	return func(s *settings) error {
		s.Backfill = true
		return require(s.ScheduledFor != nil, "Backfill can only be used with OnceFor")
	}
}

// ExactlyOnce makes a run of [Client.OnceFor] succeed only if the work calls [Lease.Complete] in a
// transaction that commits.
func ExactlyOnce() Option {
	return func(s *settings) error {
		s.ExactlyOnce = true
		return require(s.ScheduledFor != nil, "ExactlyOnce can only be used with OnceFor")
	}
}

// Limit makes the lock a semaphore with this many holders. Each holds a slot, such as "export.slot-2".
func Limit(holders int) Option {
	return func(s *settings) error {
		s.Limit = holders
		isValid := 1 <= holders && holders <= maxLimit
		return require(isValid, "the limit must be from 1 to %d, not %d", maxLimit, holders)
	}
}

// MaxHold sets when to stop renewing, so that work that hangs does not keep the lock forever. At that time,
// the lease counts as lost, and the work's context is cancelled.
func MaxHold(limit time.Duration) Option {
	return func(s *settings) error {
		s.MaxHold = limit
		return require(limit > 0, "MaxHold has to be above zero, not %v", limit)
	}
}

// Label names the holder for operators. The default names the program, the host and the process.
func Label(label string) Option {
	return func(s *settings) error {
		s.Label = label
		return require(utf8.ValidString(label), "the label %q is not UTF-8", label)
	}
}

func newSettings(names []string, options []Option) (*settings, error) {
	s := &settings{
		TTL: defaultTTL, Wait: service.Forever, MaxHold: service.Forever, Label: service.DefaultLabel(),
	}
	errs := []error{require(len(names) > 0, "no lock is named")}
	for _, name := range names {
		errs = append(errs, lease.CheckName(name))
		if !slices.Contains(s.Fences, name) {
			s.Fences = append(s.Fences, name)
		}
	}
	for _, option := range options {
		errs = append(errs, option(s))
	}
	errs = append(errs, require(s.Limit == 0 || len(s.Fences) <= 1, "a limit works with one lock only"))
	return s, errors.Join(errs...)
}

func require(condition bool, format string, args ...any) error {
	if condition {
		return nil
	}
	return fmt.Errorf("fencegate: "+format, args...)
}
