package tests

import (
	"context"
	"testing"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Libraries that get the connection of a transaction, and run transactions of their own on it.

// migrate does what a migration tool does with its connection. Its commit ends the caller's transaction.
func (f *fixture) migrate(conn *pgx.Conn) error {
	ctx := context.Background()
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return only(tx.Exec(ctx, f.sql(insert))) })
}

func TestLibraryOnTheConnectionOfATransactionWritesNothingAfterATakeover(t *testing.T) {
	for _, ending := range []string{"commit", "rollback"} {
		t.Run(ending, func(t *testing.T) {
			f := parallel(t)
			pool := guardedPool(t, f)
			err := f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
				return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
					conn := tx.Conn()
					must(conn.Exec(ctx, ending))
					expect(t, f.migrate(conn), nil)
					f.lose()
					return f.migrate(conn)
				})
			})
			expect(t, err, fencegate.ErrLeaseLost)
			equal(t, f.written(), 1)
		})
	}
}

func TestConnectionOfATransactionKeepsItsTokenUntilItIsBackInThePool(t *testing.T) {
	f := parallel(t)
	must(admin.Exec(f.sql("select fencegate.protect('@.written', '@')")))
	raw := must(pgxpool.New(t.Context(), directURL+"&pool_max_conns=1"))
	defer raw.Close()
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		var pid uint32
		expect(t, pgx.BeginFunc(ctx, fencepgx.Guard(f.locks, raw), func(tx pgx.Tx) error {
			pid = tx.Conn().PgConn().PID()
			expect(t, f.migrate(tx.Conn()), nil)
			return f.migrate(tx.Conn())
		}), nil)
		equal(t, ask[int]("select count(*) from pg_locks where pid = $1 and locktype = 'advisory'", pid), 0)
		return raw.AcquireFunc(ctx, func(next *pgxpool.Conn) error {
			equal(t, next.Conn().PgConn().PID(), pid)
			equal(t, f.migrate(next.Conn()) == nil, false)
			return nil
		})
	}), nil)
	equal(t, f.written(), 2)
}

func TestReaderThatHasUsedItsConnectionIsNoUncommittedWrite(t *testing.T) {
	f := parallel(t)
	pool := guardedPool(t, f)
	var tx pgx.Tx
	err := f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		tx = must(pool.Begin(ctx))
		return only(tx.Conn().Exec(ctx, "select 1"))
	})
	expect(t, tx.Rollback(t.Context()), nil)
	expect(t, err, nil)
}

func TestConnectionOfATransactionLeavesNoTokenBehindAPooler(t *testing.T) {
	f := parallel(t)
	raw := must(pgxpool.New(t.Context(), poolerURL+"&default_query_exec_mode=exec"))
	defer raw.Close()
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		return pgx.BeginFunc(ctx, fencepgx.Guard(f.locks, raw), func(tx pgx.Tx) error {
			conn, tokens := tx.Conn(), ""
			must(conn.Exec(ctx, "commit and chain"))
			expect(t, conn.QueryRow(ctx, "show fencegate.token").Scan(&tokens), nil)
			equal(t, tokens, "")
			return nil
		})
	}), nil)
}
