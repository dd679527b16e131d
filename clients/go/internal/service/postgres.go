package service

import (
	"context"
	"errors"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

// postgresGrant is behind a lease that Postgres has granted to this process.
type postgresGrant struct{ *releaser }

// Check needs no request: the renewer ends the lease before another client can get it.
func (postgresGrant) Check(context.Context, *lease.Lease) error { return nil }

func (g postgresGrant) Revive(ctx context.Context, l *lease.Lease) (bool, error) {
	return g.service.call(ctx, "renew", l)
}

// call returns whether an SQL function is true for all tokens of the lease.
func (s *Service) call(ctx context.Context, function string, l *lease.Lease) (bool, error) {
	sql, args := l.Tokens().Call(function)
	row, err := s.pool.Query(ctx, connection.RequestTimeout, sql, args...)
	l.Observe(err)
	return err == nil && row[0] == "true", err
}

// verify returns the database's refusal of the token, if there is one.
func (s *Service) verify(ctx context.Context, l *lease.Lease) error {
	_, err := s.call(ctx, "enter", l)
	return err
}

// check is Grant.Check for a lease of one fence that this process does not renew.
func (s *Service) check(ctx context.Context, l *lease.Lease) error {
	err := s.verify(ctx, l)
	if lease.ReasonOf(err).IsRenewable {
		if lives, err := l.Revive(ctx); lives || err != nil {
			return err
		}
	}
	return l.LoseIfRefused(err)
}

// HasOutage reports whether the database is out of reach now, or a standby.
func (s *Service) HasOutage(ctx context.Context) bool {
	row, err := s.pool.Query(ctx, connection.RequestTimeout, "select pg_catalog.pg_is_in_recovery()::text")
	return lease.IsOutage(err) || err == nil && row[0] == "true"
}

// Is reports whether the leases of the other database guard the pools of this one. In doubt they do: then a
// wrong lease refuses a write, and no write goes unguarded.
func (s *Service) Is(ctx context.Context, other lease.Database) (bool, error) {
	if s == other {
		return true, nil
	}
	a, errA := s.identify(ctx)
	b, errB := other.(*Service).identify(ctx)
	isSameServer := a.system == b.system || a.system == "" || b.system == ""
	return a.database == b.database && isSameServer, errors.Join(errA, errB)
}

type identity struct{ database, system string }

func (s *Service) identify(ctx context.Context) (identity, error) {
	if known := s.identity.Load(); known != nil {
		return *known, nil
	}
	query := func(system string) ([]string, error) {
		return s.pool.Query(ctx, connection.RequestTimeout, "select current_database()::text, "+system)
	}
	row, err := query("(pg_control_system()).system_identifier::text")
	if state := lease.SQLState(err); state == "42501" || state == "0A000" { // A managed server may deny it.
		row, err = query("''")
	}
	if err != nil {
		return identity{}, err
	}
	found := identity{database: row[0], system: row[1]}
	s.identity.Store(&found)
	return found, nil
}
