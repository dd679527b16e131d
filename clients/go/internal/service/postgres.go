package service

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

// selectWritten tells whether one of these server processes is in a guarded transaction that has written.
// A transaction gets its id with its first write. Above read committed, it gets one already for the lock on
// the fence's row. There, its locks on other tables tell.
//
// The second column tells whether one of the processes has ended, and so has rolled its transaction back.
// The third is also true if a transaction has failed, because it then holds no lock.
const selectWritten = `select exists (
	select from pg_locks
	 where pid = any (string_to_array($1, ' ')::int[])
	 group by pid
	having bool_or(locktype = 'advisory') and bool_or(locktype = 'transactionid')
	   and (bool_or(relation = 'fencegate.current_token'::regclass and mode = 'RowShareLock') is not true
	        or bool_or(locktype in ('relation', 'object') and mode like '%ExclusiveLock')))::text,
	(not string_to_array($1, ' ')::int[] <@ array(select pid from pg_stat_activity))::text,
	(not string_to_array($1, ' ')::int[] <@ array(select pid from pg_locks))::text`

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
	return l.Refused(l.Tokens()[0], err)
}

// RequireCommitted returns an error if a transaction of this process has written under the lease, and is
// still open. One whose session has ended may have written, so it counts until the application rolls it back.
// So does a failed transaction of a scheduled run, whose time would be stored as done.
// The query uses the client's own connection, because another goroutine may be using the transaction's.
func (s *Service) RequireCommitted(l *lease.Lease, isScheduled bool) error {
	var pids []string
	for _, transaction := range l.OpenTransactions() {
		if transaction.Context.Err() == nil { // Otherwise the application has asked for the rollback.
			pids = append(pids, transaction.PID)
		}
	}
	if pids == nil {
		return nil
	}
	row, err := s.pool.Query(context.Background(), connection.RequestTimeout, selectWritten,
		strings.Join(pids, " "))
	l.Observe(err)
	if err != nil || row[0] == "true" {
		return errors.Join(uncommitted(l), err)
	}
	isRolledBack := row[1] == "true" || isScheduled && row[2] == "true"
	// Another goroutine may have ended its transaction during the query.
	if !isRolledBack || len(l.OpenTransactions()) == 0 {
		return nil
	}
	// A takeover may have ended that session.
	if err := s.verify(context.Background(), l); lease.IsFinalRefusal(err) {
		return fmt.Errorf("%w: %w", lease.ErrLost, err)
	}
	return uncommitted(l)
}

func uncommitted(l *lease.Lease) error {
	return fmt.Errorf("%w: commit before the work under the lock %q returns", lease.ErrUncommitted, l.Name())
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
