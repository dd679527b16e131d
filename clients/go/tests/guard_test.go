package tests

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/jackc/pgx/v5/tracelog"
	"github.com/lib/pq"
)

func guardedPool(t *testing.T, f *fixture) *fencepgx.Pool {
	pool := must(pgxpool.New(t.Context(), directURL))
	t.Cleanup(pool.Close)
	return fencepgx.Guard(f.locks, pool)
}

func TestSharedPoolPassesStatementsWithoutALease(t *testing.T) {
	f := parallel(t)
	f.db = sql.OpenDB(f.locks.GuardShared(pgxConnector(directURL)))
	expect(t, f.write(t.Context()), nil)
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		f.lose()
		return f.write(ctx)
	}), fencegate.ErrLeaseLost)
	equal(t, f.written(), 1)
}

func TestRoleWithoutTheGrantLearnsOfIt(t *testing.T) {
	f := parallel(t)
	must(admin.Exec("create role " + f.name))
	pool := must(pgxpool.New(t.Context(), directURL+"&role="+f.name))
	defer pool.Close()
	denied := fencegate.New(fencepgx.Connector(pool))
	defer denied.Close()
	for _, locks := range []*fencegate.Client{f.locks, denied} {
		err := locks.Do(t.Context(), f.name, func(ctx context.Context) error {
			return only(fencepgx.Guard(locks, pool).Exec(ctx, "select 1"))
		})
		equal(t, strings.Contains(fmt.Sprint(err), "grant usage on schema fencegate"), true)
	}
}

func TestLeaseGuardsItsOwnDatabaseThroughAnyClient(t *testing.T) {
	f := parallel(t)
	elsewhere := f.newDatabase()
	second, foreign := fencegate.New(pgxConnector(directURL)), fencegate.New(elsewhere)
	defer second.Close()
	defer foreign.Close()
	f.db = sql.OpenDB(second.GuardShared(pgxConnector(directURL)))
	other := sql.OpenDB(foreign.GuardShared(elsewhere))
	defer other.Close()

	err := foreign.Do(t.Context(), f.name, nothing)
	equal(t, strings.Contains(err.Error(), "Migrate"), true)
	expect(t, errors.Join(foreign.Migrate(t.Context()), foreign.Migrate(t.Context())), nil)
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		expect(t, foreign.Do(ctx, f.name, func(ctx context.Context) error {
			return only(other.ExecContext(ctx, "create table made ()"))
		}), nil)
		f.lose()
		return f.write(ctx)
	}), fencegate.ErrLeaseLost)
	equal(t, f.written(), 0)
}

func TestTakeoverEndsAStatementThatSpansTransactions(t *testing.T) {
	f := parallel(t)
	text := f.sql("do $$ begin commit; perform pg_sleep(20); " + insert + "; end $$")
	result := make(chan error)
	go func() {
		result <- f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
			return only(f.db.ExecContext(context.WithoutCancel(ctx), text))
		})
	}()
	eventually(t, "sleeping", func() bool {
		return ask[bool](`select count(*) > 0 from pg_stat_activity
			where wait_event = 'PgSleep' and query = $1`, text)
	})
	f.lose()
	expect(t, <-result, fencegate.ErrLeaseLost)
	equal(t, f.written(), 0)
}

func TestScriptThatLeavesATransactionOpenIsRolledBack(t *testing.T) {
	f := parallel(t)
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		expect(t, only(f.db.ExecContext(ctx, f.sql("begin; "+insert))), fencegate.ErrUnguardable)
		// The guard closes that connection without waiting for Postgres.
		eventually(t, "the rollback", func() bool {
			return ask[bool](f.sql("select count(*) = 0 from pg_locks where relation = '@.written'::regclass"))
		})
		return f.write(ctx)
	}), nil)
	equal(t, f.written(), 1)
}

func TestTransactionThatOutlivesTheWorkIsDisconnected(t *testing.T) {
	f := parallel(t)
	tx := must(f.db.BeginTx(fencegate.Unguarded(t.Context()), nil))
	err := f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		return only(tx.ExecContext(ctx, f.sql(insert)))
	})
	equal(t, strings.Contains(fmt.Sprint(err), "commit before"), true)
	equal(t, tx.Commit() != nil, true)
	equal(t, f.written(), 0)
	equal(t, f.isHeld(), false)
}

func TestErrorOfTheCommitReachesTheCaller(t *testing.T) {
	f := parallel(t)
	pool := guardedPool(t, f)
	must(admin.Exec(f.sql("alter table @.written add unique (n) deferrable initially deferred")))
	text := f.sql("insert into @.written values (1), (1) returning n")
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		batch := &pgx.Batch{}
		batch.Queue(text)
		for i, err := range []error{
			f.db.QueryRowContext(ctx, text).Scan(new(int)),
			pool.QueryRow(ctx, text).Scan(new(int)),
			pool.QueryRow(ctx, text, pgx.QueryExecModeExec).Scan(new(int)),
			only(pool.Exec(ctx, text)),
			pool.SendBatch(ctx, batch).Close(),
		} {
			if !strings.Contains(fmt.Sprint(err), "23505") {
				t.Errorf("way %d: %v", i, err)
			}
		}
		return nil
	}), nil)
}

// lossyNetwork breaks a connection instead of delivering the answer to the first commit.
type lossyNetwork struct {
	hasBroken atomic.Bool
	// fatalFor is a text of the answer that a pooler's fatal error replaces, if it is not empty.
	fatalFor string
}

type lossyConn struct {
	net.Conn
	network *lossyNetwork
}

func (n *lossyNetwork) Dial(network, address string) (net.Conn, error) {
	return n.DialTimeout(network, address, 0)
}

func (n *lossyNetwork) DialTimeout(network, address string, timeout time.Duration) (net.Conn, error) {
	conn, err := net.DialTimeout(network, address, timeout)
	return lossyConn{conn, n}, err
}

func (c lossyConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	isAwaited := strings.Contains(string(buffer[:count]), cmp.Or(c.network.fatalFor, "COMMIT"))
	if !isAwaited || c.network.hasBroken.Swap(true) {
		return count, err
	} else if c.network.fatalFor == "" {
		return 0, io.EOF
	}
	return copy(buffer, "E\x00\x00\x00\x19SFATAL\x00CXX000\x00Mgone\x00\x00"), c.Close()
}

func TestFatalErrorAfterTheCommitIsAnUnknownOutcome(t *testing.T) {
	f := parallel(t)
	configure := func(fatalFor string) *pgxpool.Config {
		config, lossy := must(pgxpool.ParseConfig(directURL)), &lossyNetwork{fatalFor: fatalFor}
		config.ConnConfig.DialFunc = func(_ context.Context, kind, address string) (net.Conn, error) {
			return lossy.Dial(kind, address)
		}
		return config
	}
	f.db = sql.OpenDB(f.locks.Guard(stdlib.GetConnector(*configure("COMMIT").ConnConfig)))
	expect(t, f.locks.Do(t.Context(), f.name, f.write), fencegate.ErrOutcomeUnknown)

	pool := must(pgxpool.NewWithConfig(t.Context(), configure("INSERT")))
	defer pool.Close()
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		return only(fencepgx.Guard(f.locks, pool).Exec(ctx, f.sql(insertValue), 1))
	}), fencegate.ErrOutcomeUnknown)
	equal(t, f.written(), 2)
}

// lib/pq calls this driver.ErrBadConn, after which database/sql repeats a statement.
func TestLostAnswerToTheCommitWritesOnce(t *testing.T) {
	f := parallel(t)
	connector := must(pq.NewConnector(directURL))
	connector.Dialer(&lossyNetwork{})
	f.db = sql.OpenDB(f.locks.Guard(connector))
	expect(t, f.locks.Do(t.Context(), f.name, f.write), fencegate.ErrOutcomeUnknown)
	equal(t, f.written(), 1)
}

func TestPgxPoolWritesToAProtectedTableThroughARestart(t *testing.T) {
	f := newFixture(t, pgxConnector(directURL))
	must(admin.Exec(f.sql("select fencegate.protect('@.written', fence => '@')")))
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		must(guardedPool(t, f).Exec(ctx, f.sql(insertValue), 1))
		restartPostgres(t)
		return only(guardedPool(t, f).Exec(ctx, f.sql(insertValue), 2))
	}, fencegate.TTL(10*conditionTimeout)), nil)
	equal(t, f.written(), 2)
}

func TestErrorOfTheCommitFollowsAStreamedResult(t *testing.T) {
	f := parallel(t)
	pool := guardedPool(t, f)
	must(admin.Exec(f.sql("alter table @.written add unique (n) deferrable initially deferred")))
	text := f.sql("with w as (insert into @.written values (1), (1)) " + largeResult)
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		sqlRows := must(f.db.QueryContext(ctx, text))
		for sqlRows.Next() {
		}
		pgxRows := must(pool.Query(ctx, text, pgx.QueryExecModeExec))
		for pgxRows.Next() {
		}
		closedEarly := f.db.QueryRowContext(ctx, text).Scan(new(int), new(string))
		for _, err := range []error{sqlRows.Err(), pgxRows.Err(), closedEarly} {
			equal(t, strings.Contains(fmt.Sprint(err), "23505"), true)
		}
		return nil
	}), nil)
}

// lib/pq gets the fence and the token as literals.
func TestNameStaysTextInTheScriptForPq(t *testing.T) {
	t.Parallel()
	f := newFixture(t, pqConnector(directURL+"&standard_conforming_strings=off"))
	expect(t, f.locks.Do(t.Context(), f.name+`\'); $2 ü`, f.write), nil)
	equal(t, f.written(), 1)
}

func TestConnectorOfAPoolRunsItsHooksAndHidesTheToken(t *testing.T) {
	f, log := parallel(t), &strings.Builder{}
	config := must(pgxpool.ParseConfig(directURL))
	user := config.ConnConfig.User
	config.ConnConfig.User = "set by the hook"
	config.BeforeConnect = func(_ context.Context, next *pgx.ConnConfig) error {
		next.User = user
		return nil
	}
	var connections atomic.Int32
	config.AfterConnect = func(context.Context, *pgx.Conn) error {
		connections.Add(1)
		return nil
	}
	write := func(_ context.Context, _ tracelog.LogLevel, _ string, data map[string]any) {
		fmt.Fprintf(log, "%+v %s", data["args"], must(json.Marshal(data["args"])))
	}
	logger := tracelog.LoggerFunc(write)
	config.ConnConfig.Tracer = &tracelog.TraceLog{LogLevel: tracelog.LogLevelTrace, Logger: logger}
	raw := must(pgxpool.NewWithConfig(t.Context(), config))
	defer raw.Close()
	locks := fencegate.New(fencepgx.Connector(raw))
	defer locks.Close()
	expect(t, locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		equal(t, connections.Load() > 0 && raw.Stat().TotalConns() == 0, true)
		pool, batch := fencepgx.Guard(locks, raw), &pgx.Batch{}
		batch.Queue(f.sql(insertValue), 4711)
		expect(t, errors.Join(pool.SendBatch(ctx, batch).Close(), only(pool.Exec(ctx, f.sql(insert)))), nil)
		equal(t, strings.Contains(log.String(), "4711"), true)
		equal(t, strings.Contains(log.String(), fencegate.FromContext(ctx).Token()), false)
		return nil
	}), nil)
}

// The server's log and pg_stat_activity show the text of statements.
func TestTokenIsNotInTheTextOfAStatementOfPq(t *testing.T) {
	f := parallel(t)
	f.newDatabase()
	connector := pqConnector(strings.Replace(directURL, "/postgres?", "/"+f.name+"?", 1))
	raw, guarded := sql.OpenDB(connector), sql.OpenDB(f.locks.Guard(connector))
	defer raw.Close()
	defer guarded.Close()
	must(raw.Exec(`create schema fencegate; create function fencegate.try_enter(text, text) returns boolean
		return set_config('test.statement', current_query(), true) <> ''`))
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		var text string
		expect(t, guarded.QueryRowContext(ctx, "select current_setting('test.statement')").Scan(&text), nil)
		token := fencegate.FromContext(ctx).Token()
		equal(t, strings.Contains(text, "fencegate.try_enter("), true)
		equal(t, strings.Contains(text, token) || strings.Contains(text, fmt.Sprintf("%x", token)), false)
		return nil
	}), nil)
}

func TestTakeoverWhileAResultIsStreamedCommitsNothing(t *testing.T) {
	f := parallel(t)
	pool, text := guardedPool(t, f), f.sql(queries["large"])
	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		sqlRows := must(f.db.QueryContext(ctx, text))
		pgxRows := must(pool.Query(ctx, text, pgx.QueryExecModeExec))
		// A server that is blocked in sending may take longer to end than one call waits.
		eventually(t, "the takeover", func() bool {
			return only(admin.Exec("select fencegate.force_release($1)", f.name)) == nil
		})
		for sqlRows.Next() {
		}
		for pgxRows.Next() {
		}
		equal(t, sqlRows.Err() != nil && pgxRows.Err() != nil, true)
		return nil
	}, fencegate.TTL(10*conditionTimeout)), fencegate.ErrLeaseLost)
	equal(t, f.written(), 0)
}
