package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// The table of ways to write. Each runs without a lock, with a held one, and with a lost one. The changed
// rows decide.

const (
	insert      = "insert into @.written values (1)"
	insertValue = "insert into @.written values ($1) returning n"

	failedCommit = "commit -- that a deferred constraint fails"

	createObjects = `create table @.indexed (n int);
		create table @.deferred (n int unique deferrable initially deferred);
		create table @.document as select lo_from_bytea(0, 'old') id;
		create materialized view @.refreshed as select 1 n with no data;
		create function @.write_row() returns int language sql
			as 'insert into @.written values (1) returning n';
		create procedure @.write_and_commit() language plpgsql
			as $$ begin commit; ` + insert + `; commit; end $$`
	reset = `delete from @.written; drop table if exists @.made; drop index if exists @.made_index;
		refresh materialized view @.refreshed with no data; select lo_put(id, 0, 'old') from @.document`
	countChanges = `select (select count(*) from @.written) + (to_regclass('@.made') is not null)::int
		+ (to_regclass('@.made_index') is not null)::int
		+ (select relispopulated::int from pg_class where oid = '@.refreshed'::regclass)
		+ (select (lo_get(id) <> 'old')::int from @.document)`
)

var statements = map[string]string{
	"insert":          insert,
	"comment first":   "/* a /* select */ b */ -- select\n" + insert,
	"function":        "select @.write_row()",
	"writing with":    "with w as (" + insert + " returning n) select * from w",
	"select into":     "select 1 n into @.made",
	"explain analyze": "explain analyze create table @.made as select 1",
	"refresh":         "refresh materialized view @.refreshed",
	"large object":    "select lo_put(id, 0, 'new') from @.document",
	"do":              "do $$ begin " + insert + "; end $$",
	"after set":       "set local work_mem = '5MB'; " + insert,
}

// They need autocommit, the driver pgx and no pooler. Elsewhere the guard refuses them.
var spanningStatements = map[string]string{
	"script with commit":   "select 1; commit; " + insert,
	"script that hides it": `select ';--', $a$ ' $a$, e'\''; /* ; */ commit; ` + insert,
	"script with begin":    "begin; " + insert + "; commit",
	"procedure":            "call @.write_and_commit()",
	"do that commits":      "do $$ begin commit; " + insert + "; end $$",
	"index concurrently":   "create index concurrently made_index on @.indexed (n)",
}

// Each gives the token's lock up, in a transaction that has entered the fence after the savepoint `first`.
var endings = []string{
	"commit", "rollback", "commit and chain", "end; begin", "rollback to first", failedCommit,
}

// The way that covers each case of the list that all clients share.
var covered = map[string]string{
	"statement":               "insert",
	"parameters":              "arguments",
	"prepared":                "prepared outside the lock",
	"after-comment":           "comment first",
	"function":                "function",
	"writing-with":            "writing with",
	"select-into":             "select into",
	"explain-analyze":         "explain analyze",
	"refresh":                 "refresh",
	"large-object":            "large object",
	"do-block":                "do",
	"batch":                   "batch",
	"copy-in":                 "CopyFrom",
	"copy-out":                "copy out",
	"streamed-rows":           "CollectRows",
	"script":                  "after set",
	"script-with-transaction": "script with begin",
	"script-after-commit":     "script with commit",
	"procedure-that-commits":  "procedure",
	"do-block-that-commits":   "do that commits",
	"concurrent-index":        "index concurrently",
	"transaction":             "serializable",
	"isolation-level":         "set transaction",
	"after-commit-as-text":    "commit",
	"after-rollback-as-text":  "rollback",
	"after-chain":             "commit and chain",
	"after-failed-commit":     failedCommit,
	"after-savepoint":         "rollback to first",
	"busy-pool":               "busy pool",
	"custom-types":            "own codecs",
}

func TestWaysToWriteCoverTheSharedList(t *testing.T) {
	list := string(must(os.ReadFile("../../behaviour/ways.txt")))
	cases := regexp.MustCompile(`(?m)^[^#\s]+`).FindAllString(list, -1)
	slices.Sort(cases)
	equal(t, strings.Join(slices.Sorted(maps.Keys(covered)), " "), strings.Join(cases, " "))

	f := &fixture{}
	ways := slices.Concat(endings, keys(statements), keys(spanningStatements), keys(sqlWays(f)),
		keys(preparedWays(f)), keys(pgxWays(f, true)), keys(pgxURLs))
	for name, way := range covered {
		if !slices.Contains(ways, way) {
			t.Errorf("%s: there is no way %q", name, way)
		}
	}
}

func keys[T any](ways map[string]T) []string { return slices.Collect(maps.Keys(ways)) }

// judge runs a way in all three modes.
type judge struct {
	*fixture
	t         *testing.T
	isSession bool
}

func newJudge(t *testing.T, connector driver.Connector, isSession bool) judge {
	t.Parallel()
	j := judge{newFixture(t, connector), t, isSession}
	must(admin.Exec(j.sql(createObjects)))
	return j
}

func (j judge) expect(way, mode string, err, want error) {
	changes, wanted := ask[int](j.sql(countChanges)), 0
	if want == nil {
		wanted = 1
	}
	if changes != wanted || !errors.Is(err, want) {
		j.t.Errorf("%s, %s: %d changes, error %v; want %d, %v", way, mode, changes, err, wanted, want)
	}
	if changes > 0 {
		must(admin.Exec(j.sql(reset)))
	}
}

// locked returns the error of the write itself. The client does not know of the loss: Postgres has to refuse.
func (j judge) locked(isLost bool, write func(ctx context.Context, lose func()) error) (err error) {
	result := j.locks.Do(j.t.Context(), j.name, func(ctx context.Context) error {
		err = write(ctx, func() {
			if isLost {
				j.lose()
			}
		})
		if errors.Is(err, fencegate.ErrLeaseLost) && fencegate.FromContext(ctx).Check(ctx) == nil {
			j.t.Error("a refused write has not marked the lease as lost")
		}
		return nil
	}, fencegate.TTL(10*conditionTimeout))
	if isLost != errors.Is(result, fencegate.ErrLeaseLost) || !isLost && result != nil {
		j.t.Errorf("Do: %v", result)
	}
	return err
}

func (j judge) run(way string, write fencegate.Work) {
	j.runExpecting(way, write, nil, fencegate.ErrLeaseLost)
}

func (j judge) runExpecting(way string, write fencegate.Work, ifHeld, ifLost error) {
	afterLoss := func(ctx context.Context, lose func()) error {
		lose()
		return write(ctx)
	}
	j.expect(way, "without a lease", write(j.t.Context()), fencegate.ErrNoLease)
	j.expect(way, "unguarded", write(fencegate.Unguarded(j.t.Context())), nil)
	j.expect(way, "held", j.locked(false, afterLoss), ifHeld)
	j.expect(way, "lost", j.locked(true, afterLoss), ifLost)
}

type execFunc func(ctx context.Context, text string) error

// runTexts sends all statements in autocommit, and in a transaction whose statements have no context.
func (j judge) runTexts(exec execFunc, transact func(context.Context, func(execFunc) error) error) {
	for way, text := range statements {
		j.run(way, func(ctx context.Context) error { return exec(ctx, j.sql(text)) })
		j.run(way+" in a transaction", func(ctx context.Context) error {
			return transact(ctx, func(exec execFunc) error { return exec(context.Background(), j.sql(text)) })
		})
	}
	for way, text := range spanningStatements {
		write := func(ctx context.Context) error { return exec(ctx, j.sql(text)) }
		if j.isSession {
			j.run(way, write)
		} else if strings.HasPrefix(way, "script") {
			j.runExpecting(way, write, fencegate.ErrUnguardable, fencegate.ErrUnguardable)
		} else {
			j.runExpecting(way, write, fencegate.ErrUnguardable, fencegate.ErrLeaseLost)
		}
	}
	err := j.locked(false, func(ctx context.Context, _ func()) error {
		return transact(ctx, func(exec execFunc) error { return exec(ctx, j.sql("commit; "+insert)) })
	})
	j.expect("script that commits a transaction", "held", err, fencegate.ErrUnguardable)

	for _, ending := range endings {
		write := func(ctx context.Context, lose func()) (err error) {
			// The driver may object to the commit of a transaction that text has ended.
			_ = transact(ctx, func(exec execFunc) error {
				first := "select 1"
				if ending == failedCommit {
					first = j.sql("insert into @.deferred values (1), (1)")
				}
				for _, text := range []string{"savepoint first", first, ending} {
					equal(j.t, exec(context.Background(), text) != nil, text == failedCommit)
				}
				lose()
				err = exec(context.Background(), j.sql(insert))
				return err
			})
			return err
		}
		j.expect("after "+ending, "held", j.locked(false, write), nil)
		j.expect("after "+ending, "lost", j.locked(true, write), fencegate.ErrLeaseLost)
	}
}

// hidingConnector hides the driver's type, as the wrapper of a tracer does.
type hidingConnector struct{ driver.Connector }

func (c hidingConnector) Connect(ctx context.Context) (driver.Conn, error) {
	type standard interface {
		driver.Conn
		driver.ConnBeginTx
		driver.ConnPrepareContext
		driver.ExecerContext
		driver.QueryerContext
		driver.SessionResetter
	}
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return struct{ standard }{conn.(standard)}, nil
}

// ownCodec stands for a codec of the application, such as one that encrypts. It garbles every value.
type ownCodec struct{ pgtype.TextCodec }

func (ownCodec) PreferredFormat() int16 { return pgtype.BinaryFormatCode }

func (c ownCodec) PlanEncode(*pgtype.Map, uint32, int16, any) pgtype.EncodePlan { return c }
func (c ownCodec) PlanScan(*pgtype.Map, uint32, int16, any) pgtype.ScanPlan     { return c }

func (ownCodec) Encode(_ any, buffer []byte) ([]byte, error) {
	return append(buffer, "garbled"...), nil
}
func (ownCodec) Scan([]byte, any) error { return errors.New("garbled") }

func registerOwnCodecs(_ context.Context, conn *pgx.Conn) error {
	for _, name := range []string{"text", "_text", "varchar", "bool", "bytea", "json", "uuid", "interval"} {
		known, _ := conn.TypeMap().TypeForName(name)
		conn.TypeMap().RegisterType(&pgtype.Type{Name: name, OID: known.OID, Codec: ownCodec{}})
	}
	conn.TypeMap().RegisterDefaultPgType("", "json")
	return nil
}

func withOwnCodecs(url string) driver.Connector {
	return stdlib.GetConnector(*must(pgx.ParseConfig(url)), stdlib.OptionAfterConnect(registerOwnCodecs))
}

func TestWaysToWriteWithDatabaseSQL(t *testing.T) {
	for name, connector := range map[string]driver.Connector{
		"pgx":           pgxConnector(directURL),
		"pgx,PgBouncer": pgxConnector(poolerURL + "&default_query_exec_mode=exec"),
		"pgx,wrapped":   hidingConnector{withOwnCodecs(directURL)},
		"pq":            pqConnector(directURL),
		"pq,PgBouncer":  pqConnector(poolerURL + "&binary_parameters=yes"),
	} {
		t.Run(name, func(t *testing.T) {
			j := newJudge(t, connector, name == "pgx")
			j.runTexts(
				func(ctx context.Context, text string) error { return only(j.db.ExecContext(ctx, text)) },
				func(ctx context.Context, body func(execFunc) error) error {
					return inTx(ctx, j.db, nil, func(tx *sql.Tx) error {
						return body(func(ctx context.Context, text string) error {
							return only(tx.ExecContext(ctx, text))
						})
					})
				})
			ways := sqlWays(j.fixture)
			if name == "pgx" || name == "pq" {
				maps.Copy(ways, preparedWays(j.fixture))
			}
			if strings.HasPrefix(name, "pq") {
				ways["copy"] = func(ctx context.Context) error { return copyWithPQ(ctx, j.fixture) }
			}
			for way, write := range ways {
				j.run(way, write)
			}
		})
	}
}

func inTx(ctx context.Context, db *sql.DB, options *sql.TxOptions, body func(*sql.Tx) error) error {
	tx, err := db.BeginTx(ctx, options)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := body(tx); err != nil {
		return err
	}
	return tx.Commit()
}

func sqlWays(f *fixture) map[string]fencegate.Work {
	return map[string]fencegate.Work{
		"arguments": func(ctx context.Context) error {
			return only(f.db.ExecContext(ctx, f.sql(insertValue), 1))
		},
		"QueryRow": func(ctx context.Context) error {
			return f.db.QueryRowContext(ctx, f.sql(insertValue), 1).Scan(new(int))
		},
		"rows that are not read before a cancellation": func(ctx context.Context) error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			if fencegate.FromContext(ctx) == nil {
				return f.db.QueryRowContext(ctx, f.sql(insertValue), 1).Scan(new(int))
			}
			return only(f.db.QueryContext(ctx, f.sql(insertValue), 1))
		},
		"WithoutCancel": func(ctx context.Context) error { return f.write(context.WithoutCancel(ctx)) },
		"busy pool": func(ctx context.Context) error {
			f.db.SetMaxOpenConns(1)
			defer f.db.SetMaxOpenConns(0)
			waits, busy := f.db.Stats().WaitCount, must(f.db.Conn(context.Background()))
			go func() {
				defer busy.Close()
				for f.db.Stats().WaitCount == waits {
					time.Sleep(time.Millisecond)
				}
				must(busy.ExecContext(fencegate.Unguarded(context.Background()), "select 1"))
			}()
			return f.write(ctx)
		},
		"serializable": func(ctx context.Context) error {
			return inTx(ctx, f.db, &sql.TxOptions{Isolation: sql.LevelSerializable}, func(tx *sql.Tx) error {
				return only(tx.Exec(f.sql(insert)))
			})
		},
		"set transaction": func(ctx context.Context) error {
			return inTx(ctx, f.db, nil, func(tx *sql.Tx) error {
				must(tx.Exec("set transaction isolation level repeatable read"))
				return only(tx.Exec(f.sql(insert)))
			})
		},
		"begin and rollback as text": func(ctx context.Context) error {
			conn := must(f.db.Conn(ctx))
			defer conn.Close()
			must(conn.ExecContext(context.Background(), "begin"))
			_, err := conn.ExecContext(ctx, f.sql(insert))
			must(conn.ExecContext(context.Background(), "rollback"))
			if err != nil {
				return err
			}
			return only(conn.ExecContext(ctx, f.sql(insert)))
		},
		"GORM": func(ctx context.Context) error {
			table := openGORM(f).WithContext(ctx).Table(f.sql("@.written"))
			return withLoss(ctx, table.Create(map[string]any{"n": 1}).Error)
		},
		"GORM, after a nested transaction failed": func(ctx context.Context) error {
			return withLoss(ctx, openGORM(f).WithContext(ctx).Transaction(func(tx *gorm.DB) error {
				_ = tx.Transaction(func(tx *gorm.DB) error {
					return errors.Join(tx.Exec(f.sql(insert)).Error, errors.New("undo"))
				})
				return tx.WithContext(context.WithoutCancel(ctx)).Exec(f.sql(insert)).Error
			}))
		},
	}
}

// withLoss adds the loss to an error that no longer wraps it, as Do does.
func withLoss(ctx context.Context, err error) error {
	if lease := fencegate.FromContext(ctx); err != nil && lease != nil {
		return errors.Join(err, lease.Check(ctx))
	}
	return err
}

func openGORM(f *fixture) *gorm.DB {
	return must(gorm.Open(postgres.New(postgres.Config{Conn: f.db}), &gorm.Config{Logger: logger.Discard}))
}

// preparedWays do not work behind a pooler, with or without the guard.
func preparedWays(f *fixture) map[string]fencegate.Work {
	return map[string]fencegate.Work{
		"prepared outside the lock": func(ctx context.Context) error {
			prepared := must(f.db.Prepare(f.sql(insertValue)))
			defer prepared.Close()
			return prepared.QueryRowContext(ctx, 1).Scan(new(int))
		},
		"prepared, then used in a transaction": func(ctx context.Context) error {
			prepared := must(f.db.Prepare(f.sql(insertValue)))
			defer prepared.Close()
			return inTx(ctx, f.db, nil, func(tx *sql.Tx) error { return only(tx.Stmt(prepared).Exec(1)) })
		},
	}
}

func copyWithPQ(ctx context.Context, f *fixture) error {
	return inTx(ctx, f.db, nil, func(tx *sql.Tx) error {
		rows, err := tx.Prepare(f.sql("COPY @.written FROM STDIN"))
		if err != nil {
			return err
		}
		return errors.Join(only(rows.Exec(1)), only(rows.Exec()), rows.Close())
	})
}

var pgxURLs = map[string]string{
	"cache_statement": directURL,
	"own codecs":      directURL,
	"simple_protocol": directURL + "&default_query_exec_mode=simple_protocol",
	"PgBouncer":       poolerURL + "&default_query_exec_mode=exec",
}

func TestWaysToWriteWithPgx(t *testing.T) {
	for name, url := range pgxURLs {
		t.Run(name, func(t *testing.T) {
			config := must(pgxpool.ParseConfig(url + "&pool_max_conns=1"))
			if name == "own codecs" {
				config.AfterConnect = registerOwnCodecs
			}
			raw := must(pgxpool.NewWithConfig(t.Context(), config))
			defer raw.Close()
			j := newJudge(t, fencepgx.Connector(raw), name != "PgBouncer")
			pool := fencepgx.Guard(j.locks, raw)
			j.runTexts(
				func(ctx context.Context, text string) error { return only(pool.Exec(ctx, text)) },
				func(ctx context.Context, body func(execFunc) error) error {
					return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
						return body(func(ctx context.Context, text string) error {
							return only(tx.Exec(ctx, text))
						})
					})
				})
			for way, write := range pgxWays(j.fixture, name != "PgBouncer") {
				j.run(way, func(ctx context.Context) error { return write(ctx, pool) })
				j.run(way+" in a transaction", func(ctx context.Context) error {
					return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
						return write(context.Background(), tx)
					})
				})
			}
			j.run("the connection of a transaction", func(ctx context.Context) error {
				tx, err := pool.Begin(ctx)
				if err != nil {
					return err
				}
				_, err = tx.Conn().Exec(t.Context(), j.sql(insert))
				return withLoss(ctx, errors.Join(err, tx.Commit(t.Context())))
			})
			expectAllReleased(t, raw)
		})
	}
}

// expectAllReleased waits, because pgxpool closes a broken connection in the background, and counts it as
// acquired until then.
func expectAllReleased(t *testing.T, pool *pgxpool.Pool) {
	t.Helper()
	eventually(t, "all connections are released", func() bool { return pool.Stat().AcquiredConns() == 0 })
}

type querier interface {
	Begin(context.Context) (pgx.Tx, error)
	Exec(context.Context, string, ...any) (pgconn.CommandTag, error)
	Query(context.Context, string, ...any) (pgx.Rows, error)
	QueryRow(context.Context, string, ...any) pgx.Row
	SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
	CopyFrom(context.Context, pgx.Identifier, []string, pgx.CopyFromSource) (int64, error)
}

// rewriter replaces the text of a statement.
type rewriter string

func (r rewriter) RewriteQuery(context.Context, *pgx.Conn, string, []any) (string, []any, error) {
	return string(r), nil, nil
}

func pgxWays(f *fixture, isDirect bool) map[string]func(context.Context, querier) error {
	queryRow := func(text string, args ...any) func(context.Context, querier) error {
		return func(ctx context.Context, q querier) error {
			return q.QueryRow(ctx, text, args...).Scan(new(int))
		}
	}
	named := strings.Replace(f.sql(insertValue), "$1", "@n", 1)
	ways := map[string]func(context.Context, querier) error{
		"QueryRow":        queryRow(f.sql(insertValue), 1),
		"named arguments": queryRow(named, pgx.NamedArgs{"n": 1}),
		"exec mode":       queryRow(f.sql(insertValue), pgx.QueryExecModeSimpleProtocol, 1),
		"rewriter":        queryRow("show all", rewriter(f.sql("select @.write_row()"))),
		"CollectRows": func(ctx context.Context, q querier) error {
			rows, _ := q.Query(ctx, f.sql(insertValue), 1)
			return only(pgx.CollectRows(rows, pgx.RowTo[int]))
		},
		"copy out": func(ctx context.Context, q querier) error {
			return only(q.Exec(ctx, f.sql("copy ("+insert+" returning n) to stdout")))
		},
		"batch": func(ctx context.Context, q querier) error {
			batch := &pgx.Batch{}
			batch.Queue("select 1")
			batch.Queue(f.sql(insertValue), 1)
			return q.SendBatch(ctx, batch).Close()
		},
		"after a nested rollback": func(ctx context.Context, q querier) error {
			return pgx.BeginFunc(ctx, q, func(tx pgx.Tx) error {
				nested, err := tx.Begin(ctx)
				if err != nil {
					return err
				}
				must(nested.Exec(ctx, f.sql(insert)))
				return errors.Join(nested.Rollback(ctx), only(tx.Exec(ctx, f.sql(insert))))
			})
		},
	}
	if isDirect { // pgx describes the table in a statement of its own.
		ways["CopyFrom"] = func(ctx context.Context, q querier) error {
			rows := pgx.CopyFromRows([][]any{{1}})
			return only(q.CopyFrom(ctx, pgx.Identifier{f.name, "written"}, []string{"n"}, rows))
		}
	}
	return ways
}
