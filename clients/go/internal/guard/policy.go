package guard

import (
	"context"
	"slices"
	"sync/atomic"

	"fencegate.invalid/fencegate/internal/lease"
)

// Policy says which leases guard the connections of a pool.
type Policy struct {
	// Database is that of the pool. Leases of other databases do not count.
	Database lease.Database
	// IsShared lets statements without a lease pass.
	IsShared bool
	// Bound guard every statement, beside the leases of its context.
	Bound []*lease.Lease

	// Whether the login of the pool has ever worked.
	hasLoggedIn *atomic.Bool
}

// scope has the leases of one statement, or of a transaction: `tx.Exec` has no context.
type scope struct {
	leases []*lease.Lease
	// So many of them are from the start of the transaction. The others came with its statements.
	fromStart   int
	isUnguarded bool
}

// Leases returns the leases of a statement in autocommit. None is known to be lost.
func (p Policy) Leases(ctx context.Context) ([]*lease.Lease, error) { return p.extend(ctx, &scope{}) }

// extend adds the leases of the context to a scope, and returns them all.
func (p Policy) extend(ctx context.Context, s *scope) ([]*lease.Lease, error) {
	// A transaction that is older than a lock may go on after its release.
	later := slices.DeleteFunc(s.leases[s.fromStart:], func(l *lease.Lease) bool {
		return l.State() == lease.Released
	})
	s.leases = s.leases[:s.fromStart+len(later)]

	for _, l := range slices.Concat(p.Bound, lease.FromContext(ctx)) {
		if isOurs, err := p.Database.Is(ctx, l.Database()); err != nil {
			return nil, err
		} else if isOurs && !slices.Contains(s.leases, l) {
			s.leases = append(s.leases, l)
		}
	}
	if len(s.leases) == 0 && !p.IsShared && !s.isUnguarded && !lease.IsUnguarded(ctx) {
		return nil, lease.ErrNoLease
	}
	for _, l := range s.leases {
		if err := l.Err(); err != nil {
			return nil, err
		}
	}
	return s.leases, nil
}

// Observe shows the result of a request to the leases of its context, and returns it. By that, a leader tells
// an outage of the database from other errors of its work.
func (p Policy) Observe(ctx context.Context, err error) error {
	if err == nil {
		p.hasLoggedIn.Store(true)
		return nil
	}
	observed := err
	if lease.IsRejectedLogin(err) && p.hasLoggedIn.Load() {
		observed = lease.ErrLoginSuspended
	}
	for _, l := range slices.Concat(p.Bound, lease.FromContext(ctx)) {
		l.Observe(observed)
	}
	return err
}

// Tokens returns the tokens of all leases.
func Tokens(leases []*lease.Lease) (tokens lease.Tokens) {
	for _, l := range leases {
		tokens = append(tokens, l.Tokens()...)
	}
	return tokens
}
