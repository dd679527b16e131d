package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"testing"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Transactions that begin before the work, or end after it.

func (f *fixture) lastOutcome() string {
	const query = "select outcome from fencegate.history where fence = $1 order by number desc limit 1"
	return ask[string](query, f.name)
}

func TestTransactionThatIsLeftOpenIsAnErrorOnlyIfItHasWritten(t *testing.T) {
	for _, isolation := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead} {
		for name, connector := range map[string]func() *fixture{
			"pgx": func() *fixture { return newFixture(t, pgxConnector(directURL)) },
			"pq":  func() *fixture { return newFixture(t, pqConnector(poolerURL+"&binary_parameters=yes")) },
		} {
			t.Log(name, isolation)
			f := connector()
			leaveOpen := func(texts ...string) error {
				return f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
					tx := must(f.db.BeginTx(ctx, &sql.TxOptions{Isolation: isolation}))
					for _, text := range texts {
						must(tx.Exec(f.sql(text)))
					}
					return nil
				})
			}
			expect(t, leaveOpen("select * from @.written"), nil)
			expect(t, leaveOpen(insert, "savepoint a", "rollback to a"), fencegate.ErrUncommitted)
			expect(t, leaveOpen("create table @.made ()"), fencegate.ErrUncommitted)
			equal(t, f.lastOutcome(), "failed")
			equal(t, f.written(), 0)
		}
	}
}

func TestTransactionWhoseSessionHasEndedIsAnErrorUntilItIsRolledBack(t *testing.T) {
	f := parallel(t)
	for want, end := range map[error]func(*sql.Tx){
		nil:                      func(tx *sql.Tx) { _ = tx.Rollback() },
		fencegate.ErrUncommitted: func(*sql.Tx) {},
		fencegate.ErrLeaseLost:   func(*sql.Tx) { f.lose() },
	} {
		expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
			var pid int
			tx := must(f.db.BeginTx(ctx, nil))
			expect(t, tx.QueryRow(f.sql(insert+" returning pg_backend_pid()")).Scan(&pid), nil)
			must(admin.Exec("select pg_terminate_backend($1, 30000)", pid))
			end(tx)
			return nil
		}), want)
	}
	equal(t, f.written(), 0)
}

func TestFailedTransactionThatIsLeftOpenLeavesTheTimeDue(t *testing.T) {
	f := parallel(t)
	expect(t, only(f.locks.OnceFor(t.Context(), f.name, "2026-01-01", func(ctx context.Context) error {
		tx := must(f.db.BeginTx(ctx, nil))
		must(tx.Exec(f.sql(insert)))
		_, _ = tx.Exec("select 1 / 0")
		return nil
	})), fencegate.ErrUncommitted)
	equal(t, must(f.locks.OnceFor(t.Context(), f.name, "2026-01-01", nothing)), fencegate.Ran)
}

func TestCancelledTransactionIsNotLeftOpen(t *testing.T) {
	f := parallel(t)
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		return only(must(f.db.BeginTx(ctx, nil)).Exec(f.sql(insert)))
	}), nil)
	equal(t, f.written(), 0)
}

func TestOlderTransactionThatHasOnlyReadGoesOnAfterTheLock(t *testing.T) {
	f := parallel(t)
	outside := fencegate.Unguarded(t.Context())
	tx := must(guardedPool(t, f).Begin(outside))
	defer tx.Rollback(outside)
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		return only(tx.Exec(ctx, "select 1"))
	}, fencegate.TTL(10*conditionTimeout)), nil)
	expect(t, errors.Join(only(tx.Exec(outside, f.sql(insert))), tx.Commit(outside)), nil)
	equal(t, f.written(), 1)
	eventually(t, "the release", func() bool { return !f.isHeld() })
}

func TestConnectionOfAnOlderTransactionCommitsOnlyUnderTheLease(t *testing.T) {
	j := newJudge(t, pgxConnector(directURL), false)
	raw := must(pgxpool.New(t.Context(), directURL))
	defer raw.Close()
	pool := fencepgx.GuardShared(j.locks, raw)
	for way, use := range map[string]func(context.Context, pgx.Tx) error{
		"Conn": func(ctx context.Context, tx pgx.Tx) error {
			return only(tx.Conn().Exec(ctx, j.sql(insert)))
		},
		"Conn of a savepoint that has ended": func(ctx context.Context, tx pgx.Tx) error {
			nested := must(tx.Begin(t.Context()))
			return errors.Join(nested.Commit(t.Context()), only(nested.Conn().Exec(ctx, j.sql(insert))))
		},
	} {
		write := func(ctx context.Context, lose func()) error {
			tx := must(pool.Begin(t.Context()))
			lose()
			return errors.Join(use(ctx, tx), tx.Commit(ctx))
		}
		j.expect(way, "held", j.locked(false, write), nil)
		j.expect(way, "lost", j.locked(true, write), fencegate.ErrLeaseLost)
	}
}

func TestLossDoesNotHideACommitWithoutAResponse(t *testing.T) {
	f := parallel(t)
	var n network
	for i, connector := range []driver.Connector{n.pgx(directURL), n.pq(directURL)} {
		db := sql.OpenDB(f.locks.Guard(connector))
		defer db.Close()
		err := f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
			defer f.lose()
			tx := must(db.BeginTx(ctx, nil))
			must(tx.ExecContext(ctx, f.sql(insert)))
			n.losesResponse.Store(true)
			return tx.Commit()
		})
		expect(t, err, fencegate.ErrOutcomeUnknown)
		equal(t, f.written(), i+1)
	}
}
