package drivers

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"time"
)

// Pgx is a *pgx.Conn. It calls exported methods by reflection, so that users of lib/pq need no pgx.
//
// Its statements go through pgconn, below pgx's tracers and its cache of prepared statements.
type Pgx struct {
	conn reflect.Value
	pgConn
	// The method StartPipeline of pgConn.
	start reflect.Value
}

// pgConn is a *pgconn.PgConn.
type pgConn interface {
	PID() uint32
	TxStatus() byte
	Close(context.Context) error
}

// pipeline is a *pgconn.Pipeline.
type pipeline interface {
	SendQueryParams(sql string, values [][]byte, oids []uint32, formats, resultFormats []int16)
	Sync() error
	GetResults() (any, error)
	Close() error
}

// resultReader is a *pgconn.ResultReader.
type resultReader interface {
	NextRow() bool
	Values() [][]byte
}

// typeMap is a *pgtype.Map.
type typeMap interface {
	Encode(oid uint32, format int16, value any, buffer []byte) ([]byte, error)
	Scan(oid uint32, format int16, source []byte, dest any) error
}

// AsPgx returns nil unless the value is a *pgx.Conn of version 5.
func AsPgx(value any) *Pgx {
	if value == nil {
		return nil
	}
	conn := reflect.ValueOf(value)
	low, ok := get(conn.MethodByName("PgConn")).(pgConn)
	if !ok {
		return nil
	}
	start := reflect.ValueOf(low).MethodByName("StartPipeline")
	if !start.IsValid() || !start.Type().Out(0).Implements(reflect.TypeFor[pipeline]()) {
		return nil
	}
	return &Pgx{conn, low, start}
}

// get returns the result of a method without parameters, or nil if it is no such method.
func get(method reflect.Value) any {
	if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
		return nil
	}
	return method.Call(nil)[0].Interface()
}

func call(method reflect.Value, arg any) []reflect.Value {
	return method.Call([]reflect.Value{reflect.ValueOf(arg)})
}

// Exec sends one statement without parameters.
func (c *Pgx) Exec(ctx context.Context, sql string) error {
	_, err := c.Query(ctx, sql)
	return err
}

// Query returns the row of a query, or nil. A null is "".
func (c *Pgx) Query(ctx context.Context, sql string, args ...string) ([]string, error) {
	return finish(c.startPipeline(ctx), sql, args)
}

// BeginAndQuery begins a transaction with a query, in one round trip.
func (c *Pgx) BeginAndQuery(ctx context.Context, sql string, args ...string) ([]string, error) {
	p := c.startPipeline(ctx)
	p.SendQueryParams("begin", nil, nil, nil, nil)
	return finish(p, sql, args)
}

func (c *Pgx) startPipeline(ctx context.Context) pipeline {
	return call(c.start, ctx)[0].Interface().(pipeline)
}

// finish adds the last query to a pipeline, sends it, and returns the last row.
func finish(p pipeline, sql string, args []string) (row []string, err error) {
	values := make([][]byte, len(args))
	for i, arg := range args {
		values[i] = append([]byte{}, arg...)
	}
	p.SendQueryParams(sql, values, nil, nil, nil)
	for err = p.Sync(); err == nil; {
		var result any
		if result, err = p.GetResults(); result == nil {
			break
		}
		for reader, ok := result.(resultReader); err == nil && ok && reader.NextRow(); {
			row = nil
			for _, value := range reader.Values() {
				row = append(row, string(value))
			}
		}
	}
	if closeErr := p.Close(); err == nil {
		err = closeErr
	}
	return row, err
}

// CommitDurably commits, and fails if the wait for a synchronous standby was cancelled. Postgres only warns
// of that, and pgx passes warnings only to the application. So this reads the server's messages itself.
// After an error, the caller has to discard the connection.
func (c *Pgx) CommitDurably(ctx context.Context) error {
	conn := reflect.ValueOf(c.pgConn)
	frontend := get(conn.MethodByName("Frontend")).(interface{ Flush() error })
	send := reflect.ValueOf(frontend).MethodByName("SendQuery")
	query := reflect.New(send.Type().In(0).Elem())
	query.Elem().FieldByName("String").SetString("commit")
	call(send, query.Interface())
	if err := frontend.Flush(); err != nil {
		return err
	}
	for {
		results := call(conn.MethodByName("ReceiveMessage"), ctx)
		if err, _ := results[1].Interface().(error); err != nil {
			return err
		}
		switch message := results[0].Elem().Elem(); message.Type().Name() {
		case "ReadyForQuery":
			return nil
		case "ErrorResponse":
			return fmt.Errorf("the commit failed: %s", message.FieldByName("Message"))
		case "NoticeResponse":
			// The text may be translated.
			if message.FieldByName("Routine").String() == "SyncRepWaitForLSN" {
				return errors.New("the wait for a synchronous standby was cancelled")
			}
		}
	}
}

// Discard ends the session.
func (c *Pgx) Discard() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = c.Close(ctx)
}

// WaitForNotification returns the payload of the next notification.
func (c *Pgx) WaitForNotification(ctx context.Context) (string, error) {
	results := call(c.conn.MethodByName("WaitForNotification"), ctx)
	if results[0].IsNil() {
		err, _ := results[1].Interface().(error)
		return "", err
	}
	return results[0].Elem().FieldByName("Payload").String(), nil
}

// Scan has pgx store a value of database/sql in a destination such as a slice. The name of the column's type
// is that of driver.RowsColumnTypeDatabaseTypeName, which is an OID for types that pgx does not know.
func (c *Pgx) Scan(typeName string, value, dest any) error {
	const textFormat = 0
	types := get(c.conn.MethodByName("TypeMap")).(typeMap)
	oid, _ := strconv.ParseUint(typeName, 10, 32)
	known := call(reflect.ValueOf(types).MethodByName("TypeForName"), strings.ToLower(typeName))[0]
	if !known.IsNil() {
		oid = known.Elem().FieldByName("OID").Uint()
	}
	text, err := types.Encode(uint32(oid), textFormat, value, []byte{})
	if err != nil {
		return err
	}
	return types.Scan(uint32(oid), textFormat, text, dest)
}
