package guard

import (
	"bytes"
	"cmp"
	"database/sql/driver"
	"io"
	"reflect"
)

// rows is the result of a query. It returns the rows that were read ahead, and then streams the driver's.
type rows struct {
	// The present result comes first. The last one goes on in `live`.
	results []resultSet
	// The driver's rows, until they are closed.
	live   driver.Rows
	finish Finish
	// If not nil, it is called for each row that is streamed.
	onRow func()
	// It follows the last row.
	err error
}

type resultSet struct {
	names   []string
	columns []column
	rows    [][]driver.Value
}

// column has the answers of the driver's optional interfaces.
type column struct {
	scanType                                     reflect.Type
	typeName                                     string
	length, precision, scale                     int64
	hasLength, hasScale, isNullable, hasNullable bool
}

// readAhead reads up to ReadAheadBytes. If that is the whole result, it closes the driver's rows.
func readAhead(raw driver.Rows) *rows {
	r := &rows{results: []resultSet{describe(raw)}, live: raw}
	for size := 0; size < ReadAheadBytes; {
		result := &r.results[len(r.results)-1]
		row := make([]driver.Value, len(result.names))
		err := raw.Next(row)
		if err == nil {
			size += retain(row)
			result.rows = append(result.rows, row)
			continue
		} else if err == io.EOF && hasNextResultSet(raw) {
			if err = raw.(driver.RowsNextResultSet).NextResultSet(); err == nil {
				r.results = append(r.results, describe(raw))
				continue
			}
		}
		r.err = r.closeLive(err)
		break
	}
	return r
}

// watchRows reads nothing ahead, and has no transaction to end.
func watchRows(raw driver.Rows, onRow func()) *rows {
	finish := func(err error) error { return err }
	return &rows{results: []resultSet{describe(raw)}, live: raw, finish: finish, onRow: onRow}
}

// retain copies the buffers that the driver will reuse, and returns about how many bytes the server sent.
func retain(row []driver.Value) int {
	size := RowBytes + ValueBytes*len(row)
	for i, value := range row {
		switch value := value.(type) {
		case []byte:
			row[i], size = bytes.Clone(value), size+len(value)
		case string:
			size += len(value)
		default:
			size += 4
		}
	}
	return size
}

func hasNextResultSet(raw driver.Rows) bool {
	more, ok := raw.(driver.RowsNextResultSet)
	return ok && more.HasNextResultSet()
}

func describe(raw driver.Rows) resultSet {
	result := resultSet{names: raw.Columns()}
	for i := range result.names {
		result.columns = append(result.columns, describeColumn(raw, i))
	}
	return result
}

func describeColumn(raw driver.Rows, i int) column {
	c := column{scanType: reflect.TypeFor[any]()}
	if raw, ok := raw.(driver.RowsColumnTypeScanType); ok {
		c.scanType = raw.ColumnTypeScanType(i)
	}
	if raw, ok := raw.(driver.RowsColumnTypeDatabaseTypeName); ok {
		c.typeName = raw.ColumnTypeDatabaseTypeName(i)
	}
	if raw, ok := raw.(driver.RowsColumnTypeLength); ok {
		c.length, c.hasLength = raw.ColumnTypeLength(i)
	}
	if raw, ok := raw.(driver.RowsColumnTypePrecisionScale); ok {
		c.precision, c.scale, c.hasScale = raw.ColumnTypePrecisionScale(i)
	}
	if raw, ok := raw.(driver.RowsColumnTypeNullable); ok {
		c.isNullable, c.hasNullable = raw.ColumnTypeNullable(i)
	}
	return c
}

// closeLive closes the driver's rows after their last error, and returns the error of the query.
func (r *rows) closeLive(err error) error {
	if closeErr := r.live.Close(); err == io.EOF {
		err = closeErr
	}
	r.live = nil
	return err
}

func (r *rows) Columns() []string { return r.results[0].names }

func (r *rows) Next(dest []driver.Value) error {
	row, err := r.advance(func() error { return r.live.Next(dest) })
	copy(dest, row)
	return err
}

// advance returns the next row that was read ahead. After those it returns nil, and calls `nextLive`.
func (r *rows) advance(nextLive func() error) ([]driver.Value, error) {
	if result := &r.results[0]; len(result.rows) > 0 {
		row := result.rows[0]
		result.rows[0], result.rows = nil, result.rows[1:]
		return row, nil
	} else if len(r.results) > 1 {
		return nil, io.EOF
	} else if r.live != nil {
		err := nextLive()
		if err == nil && r.onRow != nil {
			r.onRow()
		}
		if err == nil || err == io.EOF && hasNextResultSet(r.live) {
			return nil, err
		}
		// Commit now: a loop over the rows looks at the error of Next, and hardly ever at that of Close.
		r.err = r.finish(r.closeLive(err))
	}
	return nil, cmp.Or(r.err, io.EOF)
}

func (r *rows) Close() error {
	if r.live != nil {
		r.err = r.finish(r.closeLive(io.EOF))
	}
	return r.err
}

func (r *rows) HasNextResultSet() bool { return len(r.results) > 1 || hasNextResultSet(r.live) }

func (r *rows) NextResultSet() error {
	if len(r.results) > 1 {
		r.results = r.results[1:]
		return nil
	}
	more, ok := r.live.(driver.RowsNextResultSet)
	if !ok {
		return io.EOF
	} else if err := more.NextResultSet(); err != nil {
		return err
	}
	r.results[0] = describe(more)
	return nil
}

func (r *rows) column(i int) column                     { return r.results[0].columns[i] }
func (r *rows) ColumnTypeScanType(i int) reflect.Type   { return r.column(i).scanType }
func (r *rows) ColumnTypeDatabaseTypeName(i int) string { return r.column(i).typeName }

func (r *rows) ColumnTypeLength(i int) (int64, bool) {
	return r.column(i).length, r.column(i).hasLength
}

func (r *rows) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	return r.column(i).precision, r.column(i).scale, r.column(i).hasScale
}

func (r *rows) ColumnTypeNullable(i int) (isNullable, ok bool) {
	return r.column(i).isNullable, r.column(i).hasNullable
}
