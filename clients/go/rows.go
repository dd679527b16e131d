package fencegate

import (
	"bytes"
	"database/sql/driver"
	"io"
	"reflect"
)

// bufferedRows has all results of a query, the present one first.
type bufferedRows struct{ results []resultSet }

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

// bufferRows reads and closes the driver's rows.
func bufferRows(rows driver.Rows) (driver.Rows, error) {
	buffer := &bufferedRows{}
	err := buffer.read(rows)
	if closeErr := rows.Close(); err == io.EOF {
		err = closeErr
	}
	return buffer, err
}

// read returns io.EOF after the last result.
func (b *bufferedRows) read(rows driver.Rows) error {
	for {
		result := resultSet{names: rows.Columns()}
		for i := range result.names {
			result.columns = append(result.columns, describeColumn(rows, i))
		}
		for {
			row := make([]driver.Value, len(result.names))
			if err := rows.Next(row); err == io.EOF {
				break
			} else if err != nil {
				return err
			}
			for i, value := range row {
				if reused, ok := value.([]byte); ok {
					row[i] = bytes.Clone(reused)
				}
			}
			result.rows = append(result.rows, row)
		}
		b.results = append(b.results, result)
		more, ok := rows.(driver.RowsNextResultSet)
		if !ok || !more.HasNextResultSet() {
			return io.EOF
		} else if err := more.NextResultSet(); err != nil {
			return err
		}
	}
}

func describeColumn(rows driver.Rows, i int) column {
	c := column{scanType: reflect.TypeFor[any]()}
	if rows, ok := rows.(driver.RowsColumnTypeScanType); ok {
		c.scanType = rows.ColumnTypeScanType(i)
	}
	if rows, ok := rows.(driver.RowsColumnTypeDatabaseTypeName); ok {
		c.typeName = rows.ColumnTypeDatabaseTypeName(i)
	}
	if rows, ok := rows.(driver.RowsColumnTypeLength); ok {
		c.length, c.hasLength = rows.ColumnTypeLength(i)
	}
	if rows, ok := rows.(driver.RowsColumnTypePrecisionScale); ok {
		c.precision, c.scale, c.hasScale = rows.ColumnTypePrecisionScale(i)
	}
	if rows, ok := rows.(driver.RowsColumnTypeNullable); ok {
		c.isNullable, c.hasNullable = rows.ColumnTypeNullable(i)
	}
	return c
}

func (b *bufferedRows) Columns() []string      { return b.results[0].names }
func (b *bufferedRows) Close() error           { return nil }
func (b *bufferedRows) HasNextResultSet() bool { return len(b.results) > 1 }

func (b *bufferedRows) Next(dest []driver.Value) error {
	result := &b.results[0]
	if len(result.rows) == 0 {
		return io.EOF
	}
	copy(dest, result.rows[0])
	result.rows = result.rows[1:]
	return nil
}

func (b *bufferedRows) NextResultSet() error {
	if !b.HasNextResultSet() {
		return io.EOF
	}
	b.results = b.results[1:]
	return nil
}

func (b *bufferedRows) column(i int) column                     { return b.results[0].columns[i] }
func (b *bufferedRows) ColumnTypeScanType(i int) reflect.Type   { return b.column(i).scanType }
func (b *bufferedRows) ColumnTypeDatabaseTypeName(i int) string { return b.column(i).typeName }

func (b *bufferedRows) ColumnTypeLength(i int) (int64, bool) {
	return b.column(i).length, b.column(i).hasLength
}

func (b *bufferedRows) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	return b.column(i).precision, b.column(i).scale, b.column(i).hasScale
}

func (b *bufferedRows) ColumnTypeNullable(i int) (isNullable, ok bool) {
	return b.column(i).isNullable, b.column(i).hasNullable
}
