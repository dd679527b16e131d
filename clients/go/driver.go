package fencegate

import (
	"context"
	"database/sql/driver"
	"fmt"
	"io"
	"reflect"
	"sync/atomic"
	"time"
)

// contextConn is what the client needs of a driver.
type contextConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
}

// pgConn is the part of pgx's *pgconn.PgConn that database/sql has no interface for.
type pgConn interface {
	PID() uint32
	TxStatus() byte
	Close(context.Context) error
}

// driverConn is a connection of the program's driver. It implements guard.Conn.
type driverConn struct {
	raw contextConn
	// Only with pgx: its *pgx.Conn and *pgconn.PgConn. Reflection finds them without an import.
	pgx      reflect.Value
	pgConn   pgConn
	isClosed atomic.Bool
}

func openDriverConn(ctx context.Context, connector driver.Connector) (*driverConn, error) {
	opened, err := connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	raw, ok := opened.(contextConn)
	if !ok {
		_ = opened.Close()
		return nil, fmt.Errorf("fencegate: %T takes no contexts: use pgx or lib/pq", opened)
	}
	conn := &driverConn{raw: raw}
	if pgx := callGetter(reflect.ValueOf(raw).MethodByName("Conn")); pgx.IsValid() {
		if low := callGetter(pgx.MethodByName("PgConn")); low.IsValid() {
			conn.pgx = pgx
			conn.pgConn, _ = low.Interface().(pgConn)
		}
	}
	return conn, nil
}

func callGetter(method reflect.Value) reflect.Value {
	if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
		return reflect.Value{}
	}
	return method.Call(nil)[0]
}

func (c *driverConn) Exec(ctx context.Context, sql string) error {
	_, err := c.raw.ExecContext(ctx, sql, nil)
	return err
}

func (c *driverConn) Ask(ctx context.Context, sql string, args ...string) (string, error) {
	row, err := c.firstRow(ctx, sql, args)
	if err != nil || row == nil {
		return "", err
	}
	return row[0], nil
}

// firstRow returns the first row of a query whose columns are texts, or nil. A null is "".
func (c *driverConn) firstRow(ctx context.Context, sql string, args []string) ([]string, error) {
	values := make([]driver.NamedValue, len(args))
	for i, arg := range args {
		values[i] = driver.NamedValue{Ordinal: i + 1, Value: arg}
	}
	rows, err := c.raw.QueryContext(ctx, sql, values)
	if err != nil {
		return nil, err
	}
	var row []string
	columns := make([]driver.Value, len(rows.Columns()))
	if err = rows.Next(columns); err == nil {
		row = make([]string, len(columns))
		for i, value := range columns {
			if value != nil {
				row[i] = fmt.Sprintf("%s", value)
			}
		}
	}
	// An error of the commit comes after the rows.
	for err == nil {
		err = rows.Next(columns)
	}
	if closeErr := rows.Close(); err == io.EOF {
		err = closeErr
	}
	return row, err
}

func (c *driverConn) TxStatus() byte {
	if c.pgConn == nil {
		return 0
	}
	return c.pgConn.TxStatus()
}

func (c *driverConn) PID() uint32 {
	if c.pgConn == nil {
		return 0
	}
	return c.pgConn.PID()
}

// Discard ends the session, even if the driver's Close would only return it to a pgxpool.
func (c *driverConn) Discard() {
	if c.pgConn != nil && !c.isClosed.Load() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = c.pgConn.Close(ctx)
	}
	_ = c.close()
}

func (c *driverConn) close() error {
	if c.isClosed.Swap(true) {
		return nil
	}
	return c.raw.Close()
}

// waitForNotification returns the payload of the next notification. It needs pgx.
func (c *driverConn) waitForNotification(ctx context.Context) (string, error) {
	results := c.pgx.MethodByName("WaitForNotification").Call([]reflect.Value{reflect.ValueOf(ctx)})
	if results[0].IsNil() {
		err, _ := results[1].Interface().(error)
		return "", err
	}
	return results[0].Elem().FieldByName("Payload").String(), nil
}
