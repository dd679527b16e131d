package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
)

// A correct program behaves as without fencegate. Each program here runs on a plain pool, and on a guarded
// one under a held lock. What it saw, what the tracer saw, and what the tables then hold have to be the same.

// largeResult is more than the guard reads ahead.
const largeResult = "select n, repeat('x', 4000) from generate_series(1, 1500) n"

// queries join the statements of the ways to write.
var queries = map[string]string{
	"types": `select n, n::numeric(5, 2), 'a'::varchar(3), int4send(n), null, '', array[n], '{"a": 1}'::json,
		'2020-01-01'::date, '0/1'::pg_lsn from generate_series(1, 3) n`,
	"returning":             "insert into @.written select generate_series(1, 3) returning n",
	"no rows":               "update @.written set n = 0 returning n",
	"no columns":            "select from generate_series(1, 2)",
	"only a comment":        "-- nothing",
	"two results":           "select 1; select 'a', 'b'",
	"syntax error":          "select from from",
	"missing table":         "delete from @.missing",
	"error before any row":  "insert into @.written select 1 / n from generate_series(0, 2) n returning n",
	"error after two rows":  "select @.write_row() / (3 - n) from generate_series(1, 5) n",
	"large":                 "with w as (" + insert + ") " + largeResult,
	"large, then an error":  "with w as (" + insert + ") " + largeResult + " where 1 / (1400 - n) >= 0",
	"large, then one more":  largeResult + "; select 'a'",
	"listen in autocommit":  "listen fencegate_tests; unlisten *",
	"savepoint, autocommit": "savepoint a",
	"begin atomic":          "create or replace function @.one() returns int begin atomic select 1; end",
}

// record is what a program and its tracer saw. It is a pgx.QueryTracer and a pgx.BatchTracer.
type record struct{ lines, traced []string }

func (r *record) add(values ...any) {
	for i, value := range values {
		if err, ok := value.(error); ok {
			values[i] = fmt.Sprintf("%T %v", err, err)
		}
	}
	line := fmt.Sprintln(values...)
	if len(line) > 1000 {
		line = fmt.Sprint(crc32.ChecksumIEEE([]byte(line)))
	}
	r.lines = append(r.lines, line)
}

func (r *record) TraceQueryStart(
	ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData,
) context.Context {
	r.traced = append(r.traced, data.SQL)
	return ctx
}

func (r *record) TraceQueryEnd(_ context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	var failure *pgconn.PgError
	errors.As(data.Err, &failure)
	r.traced = append(r.traced, fmt.Sprint(data.CommandTag, failure))
}

func (*record) TraceBatchStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceBatchStartData) context.Context {
	return ctx
}

// TraceBatchQuery leaves out the one statement of the guard that a tracer sees.
func (r *record) TraceBatchQuery(_ context.Context, _ *pgx.Conn, data pgx.TraceBatchQueryData) {
	if !strings.Contains(data.SQL, "fencegate.enter") {
		r.traced = append(r.traced, fmt.Sprint(data.SQL, data.Args, data.CommandTag))
	}
}

func (*record) TraceBatchEnd(context.Context, *pgx.Conn, pgx.TraceBatchEndData) {}

func compare[DB any](j judge, r *record, plain, guarded DB, programs map[string]func(context.Context, DB)) {
	run := func(ctx context.Context, db DB, program func(context.Context, DB)) []string {
		*r = record{}
		ctx, cancel := context.WithTimeout(ctx, conditionTimeout)
		defer cancel()
		program(ctx, db)
		r.add(ask[int](j.sql(countChanges)), ask[int](j.sql("select coalesce(sum(n), 0) from @.written")))
		must(admin.Exec(j.sql(reset)))
		// A query that was read ahead ends sooner.
		return append(r.lines, slices.Sorted(slices.Values(r.traced))...)
	}
	expect(j.t, j.locks.Do(j.t.Context(), j.name, func(held context.Context) error {
		for name, program := range programs {
			want, got := run(j.t.Context(), plain, program), run(held, guarded, program)
			same := 0
			for same < min(len(want), len(got)) && want[same] == got[same] {
				same++
			}
			if !slices.Equal(want, got) {
				j.t.Errorf("%s, from line %d:\nplain %.400s\nheld  %.400s", name, same,
					fmt.Sprintf("%q", want[same:]), fmt.Sprintf("%q", got[same:]))
			}
		}
		return nil
	}, fencegate.TTL(10*conditionTimeout)), nil)
}

func allTexts(f *fixture) map[string]string {
	texts := maps.Clone(statements)
	maps.Copy(texts, queries)
	for name, text := range texts {
		text = strings.Replace(text, "explain analyze", "explain (analyze, timing off, summary off)", 1)
		texts[name] = f.sql(text)
	}
	return texts
}

func TestDatabaseSQLBehavesAsWithoutFencegate(t *testing.T) {
	for name, url := range map[string]string{
		"pgx":           directURL,
		"pgx,PgBouncer": poolerURL + "&default_query_exec_mode=exec",
		"pq":            directURL,
	} {
		t.Run(name, func(t *testing.T) {
			j, r := newJudge(t, pgxConnector(directURL), false), &record{}
			config := must(pgx.ParseConfig(url))
			config.Tracer = r
			connector := stdlib.GetConnector(*config)
			if name == "pq" {
				connector = must(pq.NewConnector(url))
			}
			plain, guarded := sql.OpenDB(connector), sql.OpenDB(j.locks.Guard(connector))
			defer plain.Close()
			defer guarded.Close()
			compare(j, r, plain, guarded, sqlPrograms(j.fixture, r))
		})
	}
}

func (r *record) addSQLRows(rows *sql.Rows, err error) {
	if r.add(err); err != nil {
		return
	}
	for more := true; more; more = rows.NextResultSet() {
		var row []any
		for _, column := range must(rows.ColumnTypes()) {
			r.add(*column)
			row = append(row, new(any))
		}
		for rows.Next() {
			r.add(rows.Scan(row...))
			for _, value := range row {
				r.add(fmt.Sprintf("%#v", *value.(*any)))
			}
		}
	}
	r.add(rows.Err(), rows.Close())
}

func (r *record) addResult(result sql.Result, err error) {
	if r.add(err); err == nil {
		r.add(result.RowsAffected())
	}
}

func sqlPrograms(f *fixture, r *record) map[string]func(context.Context, *sql.DB) {
	programs := map[string]func(context.Context, *sql.DB){
		"wrong arguments": func(ctx context.Context, db *sql.DB) {
			r.addResult(db.ExecContext(ctx, f.sql(insertValue), "one"))
			r.addResult(db.ExecContext(ctx, f.sql(insertValue), 1, 2))
		},
		"writes to the returned rows": func(ctx context.Context, db *sql.DB) {
			rows := must(db.QueryContext(ctx, f.sql(queries["returning"])))
			for rows.Next() {
				r.addResult(db.ExecContext(ctx, f.sql("update @.written set n = n + 1")))
			}
		},
		"a script that sets its transaction": func(ctx context.Context, db *sql.DB) {
			script := f.sql("set transaction isolation level serializable; lock @.written; " + insert)
			r.addResult(db.ExecContext(ctx, script))
			r.add(inTx(ctx, db, nil, func(tx *sql.Tx) error { return only(tx.Exec(script)) }))
		},
		"a query after a new column": func(ctx context.Context, db *sql.DB) {
			for _, change := range []string{"create table @.made (a int)", "alter table @.made add b int"} {
				must(admin.Exec(f.sql(change)))
				r.addSQLRows(db.QueryContext(ctx, f.sql("select * from @.made")))
				r.addSQLRows(db.QueryContext(ctx, f.sql("select * from @.made")))
			}
		},
		"goes on in a failed transaction": func(ctx context.Context, db *sql.DB) {
			texts := []string{"savepoint a", "select 1 / 0", insert, "rollback to a", insert}
			r.add(inTx(ctx, db, nil, func(tx *sql.Tx) error {
				for _, text := range texts {
					r.addResult(tx.Exec(f.sql(text)))
				}
				return nil
			}))
		},
	}
	for name, text := range allTexts(f) {
		programs["Exec: "+name] = func(ctx context.Context, db *sql.DB) {
			r.addResult(db.ExecContext(ctx, text))
		}
		programs["Query: "+name] = func(ctx context.Context, db *sql.DB) {
			r.addSQLRows(db.QueryContext(ctx, text))
		}
		// Most of these scans fail, and all leave rows unread.
		programs["QueryRow: "+name] = func(ctx context.Context, db *sql.DB) {
			var n int
			r.add(db.QueryRowContext(ctx, text).Scan(&n), n)
		}
		if !strings.HasPrefix(name, "large") {
			programs["transaction: "+name] = func(ctx context.Context, db *sql.DB) {
				r.add(inTx(ctx, db, nil, func(tx *sql.Tx) error {
					r.addSQLRows(tx.Query(text))
					return nil
				}))
			}
		}
	}
	return programs
}

type pgxPool interface {
	querier
	Exec(context.Context, string, ...any) (pgconn.CommandTag, error)
}

func TestPgxBehavesAsWithoutFencegate(t *testing.T) {
	for name, url := range map[string]string{
		"untraced":        directURL,
		"traced":          directURL,
		"simple_protocol": directURL + "&default_query_exec_mode=simple_protocol",
		"PgBouncer":       poolerURL + "&default_query_exec_mode=exec",
	} {
		t.Run(name, func(t *testing.T) {
			j, r := newJudge(t, pgxConnector(directURL), false), &record{}
			config := must(pgxpool.ParseConfig(url))
			if name == "traced" || name == "simple_protocol" {
				config.ConnConfig.Tracer = r
			}
			plain := must(pgxpool.NewWithConfig(t.Context(), config))
			defer plain.Close()
			compare[pgxPool](j, r, plain, fencepgx.Guard(j.locks, plain), pgxPrograms(j.fixture, r))
			expectAllReleased(t, plain)
		})
	}
}

func (r *record) addPgxRows(rows pgx.Rows, err error) {
	if r.add(err); err == nil {
		rows.FieldDescriptions()
	}
	for rows.Next() {
		for _, field := range rows.FieldDescriptions() {
			r.add(field.Name, field.DataTypeOID, field.Format)
		}
		values, err := rows.Values()
		r.add(fmt.Sprintf("%v %q", values, rows.RawValues()), err, rows.Err())
	}
	r.add(rows.Err(), rows.CommandTag())
}

func pgxPrograms(f *fixture, r *record) map[string]func(context.Context, pgxPool) {
	findNoRow := func(first string) func(context.Context, pgxPool) {
		return func(ctx context.Context, db pgxPool) {
			batch := &pgx.Batch{}
			batch.Queue(first)
			batch.Queue(f.sql(insertValue), 1)
			batch.Queue("select 1 limit 0").QueryRow(func(row pgx.Row) error { return row.Scan(new(int)) })
			batch.Queue(f.sql(insertValue), 2)
			r.add(db.SendBatch(ctx, batch).Close())
		}
	}
	programs := map[string]func(context.Context, pgxPool){
		"batch whose callback finds no row":          findNoRow("select 1"),
		"batch of DDL whose callback finds no row":   findNoRow(f.sql("create table @.made ()")),
		"batch that fails before its callback finds": findNoRow("select 1 / (random() * 0)::int"),
		"empty batch": func(ctx context.Context, db pgxPool) {
			r.add(db.SendBatch(ctx, &pgx.Batch{}).Close())
		},
		"wrong arguments": func(ctx context.Context, db pgxPool) {
			r.add(only(db.Exec(ctx, f.sql(insertValue), struct{}{})))
			r.add(only(db.Exec(ctx, f.sql(insertValue), 1, 2)))
		},
		"batch with a bad value at its end": func(ctx context.Context, db pgxPool) {
			batch := &pgx.Batch{}
			batch.Queue("set local work_mem = '5MB'")
			for n := range 1000 {
				batch.Queue(f.sql(insertValue), n)
			}
			batch.Queue(f.sql(insertValue), struct{}{})
			r.add(db.SendBatch(ctx, batch).Close())
		},
		"RowToMap": func(ctx context.Context, db pgxPool) {
			rows, _ := db.Query(ctx, f.sql(queries["returning"]))
			r.add(pgx.CollectRows(rows, pgx.RowToMap))
		},
		"writes to the returned rows": func(ctx context.Context, db pgxPool) {
			for rows := must(db.Query(ctx, f.sql(queries["returning"]))); rows.Next(); {
				r.add(db.Exec(ctx, f.sql("update @.written set n = n + 1")))
			}
		},
		"Conn beside open rows, and in a failed transaction": func(ctx context.Context, db pgxPool) {
			r.add(pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
				for rows := must(tx.Query(ctx, f.sql(queries["returning"]))); rows.Next(); {
					r.add(tx.Conn().IsClosed())
				}
				r.add(pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error {
					r.add(tx.Exec(ctx, "select 1 / 0"))
					return only(tx.Conn().Exec(ctx, "select 1"))
				}))
				return nil
			}))
		},
	}
	for name, text := range allTexts(f) {
		programs["Exec: "+name] = func(ctx context.Context, db pgxPool) { r.add(db.Exec(ctx, text)) }
		programs["Query: "+name] = func(ctx context.Context, db pgxPool) { r.addPgxRows(db.Query(ctx, text)) }
		programs["QueryRow: "+name] = func(ctx context.Context, db pgxPool) {
			var n int
			r.add(db.QueryRow(ctx, text).Scan(&n), n)
		}
		if !strings.HasPrefix(name, "large") {
			programs["batch: "+name] = func(ctx context.Context, db pgxPool) {
				batch := &pgx.Batch{}
				batch.Queue(text)
				results := db.SendBatch(ctx, batch)
				r.add(results.Exec())
				r.add(results.Close())
			}
		}
	}
	return programs
}
