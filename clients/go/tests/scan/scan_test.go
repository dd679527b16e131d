// Package scan tests driver.RowsColumnScanner. It has few imports, because it needs a compiler of its own.
package scan

import (
	"context"
	"database/sql"
	"fmt"
	"net/netip"
	"os"
	"reflect"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/stdlib"
)

// None is null: pgx tries its types in a random order to scan a null into a destination that does not fit.
var values = []string{
	"array[1, 2]", "array['a', null]", "'{}'::text[]", "int4range(1, 5)", `'{"a": 1}'::jsonb`,
	"'[1]'::json", "'127.0.0.1'::inet", "7", "1.5::numeric", "''", "'\\x00ff'::bytea", "true",
	"'2020-01-02'::timestamp", "'{0/1}'::pg_lsn[]",
}

var destinations = []any{
	[]int64{}, []*string{}, &[]int32{}, pgtype.Range[pgtype.Int4]{}, map[string]int{}, struct{ A int }{},
	netip.Prefix{}, 0, "", []byte{}, time.Time{}, sql.NullString{}, pgtype.Numeric{}, &sql.NullInt64{},
}

// scanAll scans the value into every destination: in the first row, which the guard has read ahead, and in
// the last one, which it streams.
func scanAll(ctx context.Context, t *testing.T, db *sql.DB, value string) (results []any) {
	rows, err := db.QueryContext(ctx, "select "+value+", repeat('x', 2500000) from generate_series(1, 3)")
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	for rows.Next() {
		for _, example := range destinations {
			dest := reflect.New(reflect.TypeOf(example)).Interface()
			if err := rows.Scan(dest, discard{}); err != nil {
				dest = "error"
			}
			results = append(results, dest)
		}
	}
	return append(results, fmt.Sprint(rows.Err()))
}

type discard struct{}

func (discard) Scan(any) error { return nil }

func TestScansAreThoseOfPgx(t *testing.T) {
	config, err := pgx.ParseConfig(os.Getenv("DATABASE_URL"))
	if err != nil {
		t.Fatal(err)
	}
	connector := stdlib.GetConnector(*config)
	locks := fencegate.New(connector)
	defer locks.Close()
	plain, guarded := sql.OpenDB(connector), sql.OpenDB(locks.Guard(connector))
	err = locks.Do(t.Context(), "scan", func(ctx context.Context) error {
		for _, value := range values {
			want, got := scanAll(ctx, t, plain, value), scanAll(ctx, t, guarded, value)
			for i := range want {
				if !reflect.DeepEqual(got[i], want[i]) {
					t.Errorf("%s, scan %d: got %#v, want %#v", value, i, got[i], want[i])
				}
			}
		}
		full, null := []int64{}, []int64{7}
		err := guarded.QueryRowContext(ctx, "select array[1, 2], null::int[]").Scan(&full, &null)
		if len(full) != 2 || null != nil {
			t.Errorf("got %v and %v", full, null)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
