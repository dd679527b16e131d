package fencepgx

import (
	"bytes"
	"cmp"
	"slices"

	"fencegate.invalid/fencegate/internal/guard"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// bufferedRows returns the rows that were read ahead, and then streams those of pgx.
type bufferedRows struct {
	pgx.Rows
	// pgx reuses its own for the next statement, such as the guard's commit.
	fields []pgconn.FieldDescription
	ahead  [][][]byte
	// The present row if it was read ahead, or else nil.
	row      [][]byte
	err      error
	isClosed bool
}

// readAhead reads up to guard.ReadAheadBytes, and reports whether it has stopped before the end.
func readAhead(inner pgx.Rows) (_ *bufferedRows, hasMore bool) {
	b := &bufferedRows{Rows: inner, fields: slices.Clone(inner.FieldDescriptions())}
	for size := 0; size < guard.ReadAheadBytes; {
		if !inner.Next() {
			return b, false
		}
		row := make([][]byte, len(inner.RawValues()))
		size += guard.RowBytes
		for i, value := range inner.RawValues() {
			row[i], size = bytes.Clone(value), size+guard.ValueBytes+len(value)
		}
		b.ahead = append(b.ahead, row)
	}
	return b, true
}

// endWith takes the error of the query, which follows its rows, or that of the commit, which voids them.
func (b *bufferedRows) endWith(err error) {
	if b.err = err; b.Rows.Err() == nil {
		b.ahead = nil
	}
}

func (b *bufferedRows) FieldDescriptions() []pgconn.FieldDescription { return b.fields }

func (b *bufferedRows) Next() bool {
	if b.row = nil; len(b.ahead) == 0 {
		b.isClosed = !b.Rows.Next()
		return !b.isClosed
	}
	b.row, b.ahead[0], b.ahead = b.ahead[0], nil, b.ahead[1:]
	return true
}

func (b *bufferedRows) RawValues() [][]byte {
	if b.row == nil {
		return b.Rows.RawValues()
	}
	return b.row
}

func (b *bufferedRows) Scan(dest ...any) error {
	if b.row == nil {
		return b.Rows.Scan(dest...)
	}
	if len(dest) == 1 {
		if scanner, ok := dest[0].(pgx.RowScanner); ok {
			return b.fail(scanner.ScanRow(b))
		}
	}
	return b.fail(pgx.ScanRow(b.TypeMap(), b.fields, b.row, dest...))
}

func (b *bufferedRows) Values() ([]any, error) {
	if b.row == nil {
		return b.Rows.Values()
	}
	values := make([]any, len(b.row))
	for i, field := range b.fields {
		var err error
		switch known, isKnown := b.TypeMap().TypeForOID(field.DataTypeOID); {
		case b.row[i] == nil:
		case isKnown:
			values[i], err = known.Codec.DecodeValue(b.TypeMap(), field.DataTypeOID, field.Format, b.row[i])
		case field.Format == pgx.TextFormatCode:
			values[i] = string(b.row[i])
		default:
			values[i] = b.row[i]
		}
		if err != nil {
			return nil, b.fail(err)
		}
	}
	return values, nil
}

// fail closes the rows after an error, as pgx does.
func (b *bufferedRows) fail(err error) error {
	if err != nil {
		b.err = err
		b.Close()
	}
	return err
}

func (b *bufferedRows) Close() {
	b.ahead, b.row, b.isClosed = nil, nil, true
	b.Rows.Close()
}

// Err returns an error of the query only after the rows that preceded it.
func (b *bufferedRows) Err() error {
	if !b.isClosed {
		return nil
	}
	return cmp.Or(b.err, b.Rows.Err())
}
