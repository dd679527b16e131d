package guard

import (
	"context"
	"database/sql/driver"
	"errors"
	"sync/atomic"

	"fencegate.invalid/fencegate/internal/drivers"
	"fencegate.invalid/fencegate/internal/lease"
)

// NewConnector returns a connector for database/sql whose connections are guarded.
func NewConnector(connector driver.Connector, policy Policy) driver.Connector {
	policy.hasLoggedIn = new(atomic.Bool)
	return &guardedConnector{connector, policy}
}

// PolicyOf returns the policy of a connector from NewConnector. It is how fencepgx gets that of a client.
func PolicyOf(connector driver.Connector) Policy { return connector.(*guardedConnector).policy }

// guardedConnector is no io.Closer: sql.DB.Close would close a connector that the client still needs.
type guardedConnector struct {
	driver.Connector
	policy Policy
}

func (g *guardedConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := drivers.Open(ctx, g.Connector)
	if err != nil {
		return nil, g.policy.Observe(ctx, err)
	} else if conn.Pgx != nil {
		return &guardedConn{conn, New(g.policy, conn.Pgx)}, nil
	}
	return &guardedConn{conn, New(g.policy, conn)}, nil
}

type guardedConn struct {
	conn  *drivers.SQL
	guard *Guard
}

// Unwrap returns the driver's connection, for sql.Conn.Raw. What is sent through it is not guarded.
func (c *guardedConn) Unwrap() driver.Conn {
	c.guard.Forget()
	c.guard.Writes.clear() // The application may commit them unnoticed.
	return c.conn.Raw
}

func (c *guardedConn) ExecContext(
	ctx context.Context, sql string, args []driver.NamedValue,
) (driver.Result, error) {
	return c.exec(ctx, Classify(sql), func() (driver.Result, error) {
		return c.conn.Raw.ExecContext(ctx, sql, args)
	})
}

func (c *guardedConn) QueryContext(
	ctx context.Context, sql string, args []driver.NamedValue,
) (driver.Rows, error) {
	return c.query(ctx, Classify(sql), func() (driver.Rows, error) {
		return c.conn.Raw.QueryContext(ctx, sql, args)
	})
}

func (c *guardedConn) exec(
	ctx context.Context, statement Statement, send func() (driver.Result, error),
) (result driver.Result, err error) {
	if c.conn.IsClosed() {
		return nil, driver.ErrBadConn
	}
	isSent := false
	err = c.guard.Exec(ctx, statement, func() error {
		isSent = true
		result, err = send()
		return err
	})
	if !isSent {
		return nil, asBadConn(err)
	}
	if err == nil && c.mayShowFirstWrite(statement) {
		if count, _ := result.RowsAffected(); count > 0 {
			c.guard.Writes.Add()
		}
	}
	return result, err
}

// mayShowFirstWrite reports whether a row in the result would be the first write of a guarded transaction.
func (c *guardedConn) mayShowFirstWrite(statement Statement) bool {
	return len(c.guard.registered) > 0 && !c.guard.Writes.hasWritten.Load() && statement.endsWithChange()
}

func (c *guardedConn) query(
	ctx context.Context, statement Statement, send func() (driver.Rows, error),
) (driver.Rows, error) {
	if c.conn.IsClosed() {
		return nil, driver.ErrBadConn
	}
	var raw driver.Rows
	var ahead *rows
	isSent := false
	finish, err := c.guard.Query(ctx, statement, func(isWrapped bool) (_ bool, err error) {
		isSent, ahead = true, nil
		if raw, err = send(); err != nil || !isWrapped {
			return false, err
		}
		ahead = readAhead(raw)
		return ahead.live != nil, ahead.err
	})
	switch {
	case !isSent:
		return nil, asBadConn(err)
	case ahead == nil && err == nil && statement.isSingle && c.mayShowFirstWrite(statement):
		return withColumnScanner(watchRows(raw, c.guard.Writes.Add), raw, c.conn.Pgx), nil
	case ahead == nil:
		return raw, err
	case err != nil && (ahead.err == nil || len(ahead.results[0].rows) == 0):
		return nil, err // The commit has failed, or the query before its first row.
	}
	ahead.finish = finish
	return withColumnScanner(ahead, raw, c.conn.Pgx), nil
}

// asBadConn lets database/sql try another connection if pgx could not send the guard's own statement.
func asBadConn(err error) error {
	var unsent interface{ SafeToRetry() bool }
	if errors.As(err, &unsent) && unsent.SafeToRetry() {
		return driver.ErrBadConn
	}
	return err
}

func (c *guardedConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if c.conn.IsClosed() {
		return nil, driver.ErrBadConn
	}
	tx := &guardedTx{conn: c}
	err := c.guard.Begin(ctx, ctx, func() (err error) {
		tx.raw, err = c.conn.Raw.BeginTx(ctx, options)
		return err
	})
	if err != nil {
		return nil, err
	}
	return tx, nil
}

func (c *guardedConn) PrepareContext(ctx context.Context, sql string) (driver.Stmt, error) {
	if c.conn.IsClosed() {
		return nil, driver.ErrBadConn
	}
	statement := Classify(sql)
	// lib/pq begins a COPY when it is prepared.
	if !statement.isControl {
		if err := c.guard.Enter(ctx); err != nil {
			return nil, asBadConn(err)
		}
	}
	raw, err := c.conn.Raw.PrepareContext(ctx, sql)
	if err != nil {
		return nil, c.guard.Observe(ctx, err)
	}
	return &guardedStmt{conn: c, raw: raw, statement: statement}, nil
}

func (c *guardedConn) Prepare(sql string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), sql)
}

func (c *guardedConn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

func (c *guardedConn) Close() error {
	c.guard.Close()
	return c.conn.Close()
}

func (c *guardedConn) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := c.conn.Raw.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return driver.ErrSkip
}

func (c *guardedConn) Ping(ctx context.Context) error {
	if c.conn.IsClosed() {
		return driver.ErrBadConn
	} else if pinger, ok := c.conn.Raw.(driver.Pinger); ok {
		return c.guard.Observe(ctx, pinger.Ping(ctx))
	}
	return nil
}

func (c *guardedConn) ResetSession(ctx context.Context) error {
	if c.conn.IsClosed() {
		return driver.ErrBadConn
	} else if resetter, ok := c.conn.Raw.(driver.SessionResetter); ok {
		return resetter.ResetSession(ctx)
	}
	return nil
}

func (c *guardedConn) IsValid() bool {
	validator, ok := c.conn.Raw.(driver.Validator)
	return !c.conn.IsClosed() && (!ok || validator.IsValid())
}

type guardedTx struct {
	conn *guardedConn
	raw  driver.Tx
}

func (t *guardedTx) Commit() error   { return t.end(t.raw.Commit) }
func (t *guardedTx) Rollback() error { return t.end(t.raw.Rollback) }

func (t *guardedTx) end(send func() error) error {
	if t.conn.conn.IsClosed() {
		return t.conn.guard.End(driver.ErrBadConn)
	}
	return t.conn.guard.End(send())
}

// guardedStmt takes the leases from the context of each execution.
type guardedStmt struct {
	conn      *guardedConn
	raw       driver.Stmt
	statement Statement
}

// plainStmt is a statement that takes no context, such as lib/pq's COPY.
type plainStmt interface {
	Exec([]driver.Value) (driver.Result, error)
	Query([]driver.Value) (driver.Rows, error)
}

func (s *guardedStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.exec(ctx, s.statement, func() (driver.Result, error) {
		if raw, ok := s.raw.(driver.StmtExecContext); ok {
			return raw.ExecContext(ctx, args)
		}
		return plainStmt(s.raw).Exec(unnamed(args))
	})
}

func (s *guardedStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.query(ctx, s.statement, func() (driver.Rows, error) {
		if raw, ok := s.raw.(driver.StmtQueryContext); ok {
			return raw.QueryContext(ctx, args)
		}
		return plainStmt(s.raw).Query(unnamed(args))
	})
}

// Exec and Query complete driver.Stmt. database/sql calls the two methods above instead.
func (s *guardedStmt) Exec([]driver.Value) (driver.Result, error) { return nil, lease.ErrNoLease }
func (s *guardedStmt) Query([]driver.Value) (driver.Rows, error)  { return nil, lease.ErrNoLease }

// CheckNamedValue prefers the statement's checker to the connection's, as database/sql does.
func (s *guardedStmt) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := s.raw.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return s.conn.CheckNamedValue(value)
}

func (s *guardedStmt) NumInput() int { return s.raw.NumInput() }

func (s *guardedStmt) Close() error {
	if s.conn.conn.IsClosed() {
		return nil
	}
	return s.raw.Close()
}

func unnamed(args []driver.NamedValue) []driver.Value {
	values := make([]driver.Value, len(args))
	for i, arg := range args {
		values[i] = arg.Value
	}
	return values
}
