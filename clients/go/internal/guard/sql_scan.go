package guard

import (
	"database/sql"
	"database/sql/driver"
	"fmt"
	"reflect"
	"time"

	"fencegate.invalid/fencegate/internal/drivers"
)

// scanningRows keeps the interface by which pgx scans into slices, maps and its own types.
type scanningRows struct {
	*rows
	raw driver.RowsColumnScanner
	pgx *drivers.Pgx
	// The present row if it was read ahead, or else nil.
	row []driver.Value
}

func withColumnScanner(r *rows, raw driver.Rows, pgx *drivers.Pgx) driver.Rows {
	if scanner, ok := raw.(driver.RowsColumnScanner); ok {
		return &scanningRows{rows: r, raw: scanner, pgx: pgx}
	}
	return r
}

func (r *scanningRows) NextRow() (err error) {
	r.row, err = r.advance(r.raw.NextRow)
	return err
}

func (r *scanningRows) ScanColumn(ctx driver.ScanContext, i int, dest any) error {
	switch {
	case r.row == nil:
		return r.raw.ScanColumn(ctx, i, dest)
	case isStandardDestination(dest):
		return sql.ConvertAssign(ctx, dest, r.row[i])
	case r.pgx != nil:
		return r.pgx.Scan(r.column(i).typeName, r.row[i], dest)
	}
	if err := sql.ConvertAssign(ctx, dest, r.row[i]); err != nil {
		return fmt.Errorf("fencegate: a wrapper hides pgx from the guard, so put it outside: %w", err)
	}
	return nil
}

// isStandardDestination reports whether database/sql itself stores into the value, or rejects it as nil.
func isStandardDestination(dest any) bool {
	if value := reflect.ValueOf(dest); value.Kind() != reflect.Pointer || value.IsNil() {
		return true
	}
	t := reflect.TypeOf(dest)
	for t.Elem().Kind() == reflect.Pointer && t.Elem().Name() == "" {
		t = t.Elem()
	}
	if t.Implements(reflect.TypeFor[sql.Scanner]()) {
		return true
	}
	switch t = t.Elem(); t.Kind() {
	case reflect.Slice:
		return t.Elem().Kind() == reflect.Uint8
	case reflect.Struct:
		return t.ConvertibleTo(reflect.TypeFor[time.Time]())
	}
	return t.Kind() != reflect.Array && t.Kind() != reflect.Map
}
