package fencegate

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"
)

const (
	defaultTTL   = 30 * time.Second
	minTTL       = 100 * time.Millisecond
	maxTTL       = 24 * time.Hour
	maxLimit     = 1000
	maxNameBytes = 200
	forever      = time.Duration(math.MaxInt64)
)

// Option changes how a lock is acquired and held.
type Option func(*settings) error

type settings struct {
	fences                   []string
	ttl, wait, maxHold, once time.Duration
	limit                    int
	label                    string
}

// TTL sets how long the lease outlasts its last renewal: from 100 ms to one day. The default is 30 seconds.
func TTL(ttl time.Duration) Option {
	return func(s *settings) error {
		s.ttl = ttl
		return require(minTTL <= ttl && ttl <= maxTTL, "the TTL is from 100 ms to one day, not %v", ttl)
	}
}

// Wait limits the wait for another holder, after which the error is [ErrLockHeld]. Zero does not wait.
func Wait(wait time.Duration) Option {
	return func(s *settings) error {
		s.wait = max(wait, 0)
		return nil
	}
}

// Limit lets up to this many callers hold the lock, each in a slot such as "export.slot-2".
func Limit(holders int) Option {
	return func(s *settings) error {
		s.limit = holders
		isValid := 1 <= holders && holders <= maxLimit
		return require(isValid, "the limit is from 1 to %d, not %d", maxLimit, holders)
	}
}

// MaxHold ends the lease after this time, so that work that hangs frees the lock.
func MaxHold(limit time.Duration) Option {
	return func(s *settings) error {
		s.maxHold = limit
		return require(limit > 0, "MaxHold has to be above zero, not %v", limit)
	}
}

// Label names the holder for operators. The default names the program, the host and the process.
func Label(label string) Option {
	return func(s *settings) error {
		s.label = label
		return require(utf8.ValidString(label), "the label %q is not UTF-8", label)
	}
}

func newSettings(names []string, options []Option) (*settings, error) {
	s := &settings{ttl: defaultTTL, wait: forever, maxHold: forever, label: defaultLabel()}
	errs := []error{require(len(names) > 0, "no lock is named")}
	for _, name := range names {
		errs = append(errs, checkName(name))
		if !slices.Contains(s.fences, name) {
			s.fences = append(s.fences, name)
		}
	}
	for _, option := range options {
		errs = append(errs, option(s))
	}
	errs = append(errs, require(s.limit == 0 || len(s.fences) <= 1, "a limit works with one lock only"))
	return s, errors.Join(errs...)
}

// checkName has the rule of fencegate.is_fence_name. The client relies on it: slashes separate its lists.
func checkName(name string) error {
	isValid := name != "" && name != "." && name != ".." && len(name) <= maxNameBytes &&
		utf8.ValidString(name) && !strings.Contains(name, "/") &&
		!strings.ContainsFunc(name, unicode.IsControl)
	return require(isValid, "the name of a lock has 1 to %d bytes without slashes and control characters, "+
		"not %.200q", maxNameBytes, name)
}

func require(condition bool, format string, args ...any) error {
	if condition {
		return nil
	}
	return fmt.Errorf("fencegate: "+format, args...)
}

// defaultLabel leaves out the program's arguments, which may have secrets.
var defaultLabel = sync.OnceValue(func() string {
	host, _ := os.Hostname()
	label := fmt.Sprintf("%s on %s (process %d)", filepath.Base(os.Args[0]), host, os.Getpid())
	return strings.ToValidUTF8(label, "?")
})
