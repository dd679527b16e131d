package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

// selectOpen tells whether one of these server processes is in a guarded transaction that has written, and
// which ones are in a guarded transaction that can go on.
//
// A transaction gets its id with its first write. Above read committed, it gets one already for the lock on
// the fence's row. There, its locks on other tables tell.
const selectOpen = `select bool_or(has_written)::text, string_agg(pid::text, ' ') filter (
		where pid not in (select pid from pg_stat_activity where state = 'idle in transaction (aborted)'))
	from (select pid, bool_or(locktype = 'transactionid') and (
	             bool_or(relation = 'fencegate.current_token'::regclass and mode = 'RowShareLock') is not true
	             or bool_or(locktype in ('relation', 'object') and mode like '%ExclusiveLock')) as has_written
	        from pg_locks
	       where pid = any (string_to_array($1, ' ')::int[])
	       group by pid
	      having bool_or(locktype = 'advisory')) guarded`

// RequireCommitted returns an error if the work has left a write uncommitted. Postgres judges the
// transactions that are still open. Any other one counts only if its guard has seen it write.
//
// The query uses the client's own connection, because another goroutine may be using the transaction's.
func (s *Service) RequireCommitted(l *lease.Lease) error {
	var pids []string
	for _, transaction := range forgottenTransactions(l) {
		pids = append(pids, transaction.PID)
	}
	if pids == nil {
		return nil
	}
	ctx := context.Background()
	row, err := s.pool.Query(ctx, connection.RequestTimeout, selectOpen, strings.Join(pids, " "))
	l.Observe(err)
	var readers []string
	if err == nil {
		if row[0] == "true" {
			return uncommitted(l)
		}
		readers = strings.Fields(row[1])
	}
	// Another goroutine may have ended its transaction during the query.
	for _, transaction := range forgottenTransactions(l) {
		switch {
		case slices.Contains(readers, transaction.PID):
		case !transaction.HasWritten():
			s.logger().Warn("a transaction that was left open could not be checked: no write of it was seen",
				"lock", l.Name())
		case err != nil:
			return errors.Join(uncommitted(l), err)
		default:
			// A takeover may have ended that session.
			if err := s.verify(ctx, l); lease.IsFinalRefusal(err) {
				return fmt.Errorf("%w: %w", lease.ErrLost, err)
			}
			return uncommitted(l)
		}
	}
	return nil
}

// forgottenTransactions leaves out the transactions that the application rolls back by ending their context.
func forgottenTransactions(l *lease.Lease) []lease.Transaction {
	return slices.DeleteFunc(l.OpenTransactions(), func(transaction lease.Transaction) bool {
		return transaction.Context.Err() != nil
	})
}

func uncommitted(l *lease.Lease) error {
	return fmt.Errorf("%w: commit before the work under the lock %q returns", lease.ErrUncommitted, l.Name())
}
