package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"github.com/jackc/pgx/v5"
)

// showsWrite tells for the statements of a transaction whether the guard sees a write that stays.
var showsWrite = map[string]bool{
	"select 1": false,
	"delete from @.written where false returning n":                  false,
	"with a as (select 1) select * from a for update":                false,
	"INSERT | commit | begin | select 1":                             false,
	"INSERT | rollback and chain | select 1":                         false,
	`savepoint "a" | INSERT | savepoint "A" | rollback to A`:         false,
	"savepoint a | INSERT | savepoint a | release a | rollback to a": false,
	"INSERT":                      true,
	"with a as (select 1) INSERT": true,
	"INSERT | savepoint a | INSERT | rollback to savepoint a": true,
	"savepoint a | INSERT | release a":                        true,
	"create table @.made ()":                                  true,
}

// abort sends the statements, and then makes their transaction fail.
func (f *fixture) abort(statements string, send func(string) error) error {
	statements = strings.ReplaceAll(statements, "INSERT", insert+" returning n")
	for text := range strings.SplitSeq(statements, " | ") {
		if err := send(f.sql(text)); err != nil && !errors.Is(err, sql.ErrNoRows) {
			return err
		}
	}
	_ = send(f.sql("insert into @.written values (1 / 0)"))
	return nil
}

func expectUncommitted(t *testing.T, what string, err error, hasWritten bool) {
	t.Helper()
	if want := map[bool]error{true: fencegate.ErrUncommitted}[hasWritten]; !errors.Is(err, want) {
		t.Errorf("%s: got the error %v, want %v", what, err, want)
	}
}

func TestAbortedTransactionFailsTheWorkOnlyForASeenWrite(t *testing.T) {
	t.Parallel()
	for _, connector := range []driver.Connector{pgxConnector(directURL), pqConnector(directURL)} {
		f := newFixture(t, connector)
		for way, send := range map[string]func(*sql.Tx, string) error{
			"Exec":     func(tx *sql.Tx, text string) error { return only(tx.Exec(text)) },
			"QueryRow": func(tx *sql.Tx, text string) error { return tx.QueryRow(text).Scan(new(int)) },
		} {
			for statements, hasWritten := range showsWrite {
				err := f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
					tx := must(f.db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelRepeatableRead}))
					return f.abort(statements, func(text string) error { return send(tx, text) })
				})
				expectUncommitted(t, way+": "+statements, err, hasWritten)
			}
		}
	}
}

func TestDisconnectedTransactionOfPgxFailsTheWorkOnlyForASeenWrite(t *testing.T) {
	f := parallel(t)
	pool, ctx, write := guardedPool(t, f), t.Context(), f.sql(insert+" returning n")
	check := func(what string, hasWritten bool, use func(pgx.Tx) error) {
		var tx pgx.Tx
		err := f.locks.Do(ctx, f.name, func(leased context.Context) error {
			tx = must(pool.Begin(leased))
			defer admin.Exec("select pg_terminate_backend($1, 30000)", tx.Conn().PgConn().PID())
			return use(tx)
		})
		_ = tx.Rollback(ctx)
		expectUncommitted(t, what, err, hasWritten)
	}
	for text, hasWritten := range map[string]bool{write: true, "select 1": false} {
		batch := &pgx.Batch{}
		batch.Queue(text)
		check("Exec", hasWritten, func(tx pgx.Tx) error { return only(tx.Exec(ctx, text)) })
		check("QueryRow", hasWritten, func(tx pgx.Tx) error { return tx.QueryRow(ctx, text).Scan(nil) })
		check("unread batch", hasWritten, func(tx pgx.Tx) error { return tx.SendBatch(ctx, batch).Close() })
		check("batch", hasWritten, func(tx pgx.Tx) error {
			results := tx.SendBatch(ctx, batch)
			return errors.Join(results.QueryRow().Scan(nil), results.Close())
		})
		check("savepoint", hasWritten, func(tx pgx.Tx) error {
			must(tx.Exec(ctx, text))
			nested := must(tx.Begin(ctx))
			return errors.Join(only(nested.Exec(ctx, write)), nested.Rollback(ctx))
		})
	}
	check("no rows", false, func(tx pgx.Tx) error {
		return only(tx.Exec(ctx, f.sql("delete from @.written")))
	})
	check("CopyFrom", true, func(tx pgx.Tx) error {
		table := pgx.Identifier{f.name, "written"}
		return only(tx.CopyFrom(ctx, table, []string{"n"}, pgx.CopyFromRows([][]any{{1}})))
	})
}

func TestPostgresJudgesATransactionThatIsStillOpen(t *testing.T) {
	f := parallel(t)
	for text, hasWritten := range map[string]bool{
		"create table if not exists @.written ()": false,
		"do $$ begin " + insert + "; end $$":      true,
	} {
		_, err := f.locks.OncePer(t.Context(), f.name+text[:2], time.Hour, func(ctx context.Context) error {
			return only(must(f.db.BeginTx(ctx, nil)).Exec(f.sql(text)))
		})
		expectUncommitted(t, text, err, hasWritten)
	}
}

func TestCheckThatCannotBeMadeFailsTheWorkOnlyForASeenWrite(t *testing.T) {
	t.Parallel()
	for text, hasWritten := range map[string]bool{insert: true, "select 1": false} {
		n := &network{}
		f := newFixture(t, n.pgx(directURL))
		f.db = sql.OpenDB(f.locks.Guard(pgxConnector(directURL)))
		err := f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
			defer n.setDown(true)
			return only(must(f.db.BeginTx(ctx, nil)).Exec(f.sql(text)))
		})
		n.setDown(false)
		expectUncommitted(t, text, err, hasWritten)
	}
}

func TestIdleReadTimesOutAndFailsNoJob(t *testing.T) {
	t.Parallel()
	for _, connector := range []driver.Connector{pgxConnector(directURL), pqConnector(directURL)} {
		f := newFixture(t, connector)
		expect(t, only(f.locks.OnceFor(t.Context(), f.name, day, func(ctx context.Context) error {
			const read = `select pg_backend_pid()
				from set_config('idle_in_transaction_session_timeout', '50', true)`
			var pid int
			expect(t, f.write(ctx), nil)
			expect(t, must(f.db.BeginTx(ctx, nil)).QueryRow(read).Scan(&pid), nil)
			eventually(t, "the timeout", func() bool {
				return ask[int]("select count(*) from pg_stat_activity where pid = $1", pid) == 0
			})
			return nil
		})), nil)
		equal(t, must(f.locks.OnceFor(t.Context(), f.name, day, f.write)), fencegate.AlreadyDone)
		equal(t, f.written(), 1)
	}
}
