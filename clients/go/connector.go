package fencegate

import (
	"context"
	"database/sql/driver"

	"fencegate.invalid/fencegate/internal/guard"
)

// Guard returns a connector for [database/sql.OpenDB] whose statements run under the leases of their context.
// A transaction keeps the leases with which it began.
//
// A statement without a lease fails with [ErrNoLease], unless its context is from [Unguarded]. So a call
// that forgets the context, such as db.Exec, cannot write after the lock is lost.
func (c *Client) Guard(connector driver.Connector) driver.Connector {
	return &guardedConnector{connector, guard.Policy{Client: c}}
}

// GuardShared is [Client.Guard] for a pool that code without locks uses, too. A statement without a lease is
// sent as it is, also one that has only forgotten its context.
func (c *Client) GuardShared(connector driver.Connector) driver.Connector {
	return &guardedConnector{connector, guard.Policy{Client: c, IsShared: true}}
}

type guardedConnector struct {
	driver.Connector
	policy guard.Policy
}

func (g *guardedConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := openDriverConn(ctx, g.Connector)
	if err != nil {
		return nil, err
	}
	return &guardedConn{conn, guard.NewSession(g.policy, conn)}, nil
}

type guardedConn struct {
	conn    *driverConn
	session *guard.Session
}

// Unwrap returns the driver's connection, for sql.Conn.Raw. What is sent through it is not guarded.
func (c *guardedConn) Unwrap() driver.Conn {
	c.session.Forget()
	return c.conn.raw
}

func (c *guardedConn) ExecContext(
	ctx context.Context, sql string, args []driver.NamedValue,
) (driver.Result, error) {
	return c.exec(ctx, guard.Classify(sql), func() (driver.Result, error) {
		return c.conn.raw.ExecContext(ctx, sql, args)
	})
}

func (c *guardedConn) QueryContext(
	ctx context.Context, sql string, args []driver.NamedValue,
) (driver.Rows, error) {
	return c.query(ctx, guard.Classify(sql), func() (driver.Rows, error) {
		return c.conn.raw.QueryContext(ctx, sql, args)
	})
}

func (c *guardedConn) exec(
	ctx context.Context, statement guard.Statement, send func() (driver.Result, error),
) (result driver.Result, err error) {
	if c.conn.isClosed.Load() {
		return nil, driver.ErrBadConn
	}
	err = c.session.Run(ctx, statement, func(bool) error {
		result, err = send()
		return err
	})
	return result, err
}

func (c *guardedConn) query(
	ctx context.Context, statement guard.Statement, send func() (driver.Rows, error),
) (rows driver.Rows, err error) {
	if c.conn.isClosed.Load() {
		return nil, driver.ErrBadConn
	}
	err = c.session.Run(ctx, statement, func(isWrapped bool) error {
		// The commit comes before the first row. In Rows.Close, database/sql could drop its error.
		if rows, err = send(); err == nil && isWrapped {
			rows, err = bufferRows(rows)
		}
		return err
	})
	return rows, err
}

func (c *guardedConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if c.conn.isClosed.Load() {
		return nil, driver.ErrBadConn
	}
	tx := &guardedTx{conn: c}
	err := c.session.Begin(ctx, func() (err error) {
		tx.raw, err = c.conn.raw.BeginTx(ctx, options)
		return err
	})
	if err != nil {
		return nil, err
	}
	return tx, nil
}

func (c *guardedConn) PrepareContext(ctx context.Context, sql string) (driver.Stmt, error) {
	if c.conn.isClosed.Load() {
		return nil, driver.ErrBadConn
	}
	statement := guard.Classify(sql)
	if err := c.session.Prepare(ctx, statement); err != nil {
		return nil, err
	}
	raw, err := c.conn.raw.PrepareContext(ctx, sql)
	if err != nil {
		return nil, err
	}
	return &guardedStmt{conn: c, raw: raw, statement: statement}, nil
}

func (c *guardedConn) Prepare(sql string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), sql)
}

func (c *guardedConn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

func (c *guardedConn) Close() error { return c.conn.close() }

func (c *guardedConn) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := c.conn.raw.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return driver.ErrSkip
}

func (c *guardedConn) Ping(ctx context.Context) error {
	if c.conn.isClosed.Load() {
		return driver.ErrBadConn
	} else if pinger, ok := c.conn.raw.(driver.Pinger); ok {
		return pinger.Ping(ctx)
	}
	return nil
}

func (c *guardedConn) ResetSession(ctx context.Context) error {
	if c.conn.isClosed.Load() {
		return driver.ErrBadConn
	} else if resetter, ok := c.conn.raw.(driver.SessionResetter); ok {
		return resetter.ResetSession(ctx)
	}
	return nil
}

func (c *guardedConn) IsValid() bool {
	validator, ok := c.conn.raw.(driver.Validator)
	return !c.conn.isClosed.Load() && (!ok || validator.IsValid())
}

type guardedTx struct {
	conn *guardedConn
	raw  driver.Tx
}

func (t *guardedTx) Commit() error   { return t.end(t.raw.Commit) }
func (t *guardedTx) Rollback() error { return t.end(t.raw.Rollback) }

func (t *guardedTx) end(send func() error) error {
	if t.conn.conn.isClosed.Load() {
		return driver.ErrBadConn
	}
	return t.conn.session.End(send())
}

// guardedStmt takes the leases from the context of each execution.
type guardedStmt struct {
	conn      *guardedConn
	raw       driver.Stmt
	statement guard.Statement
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
func (s *guardedStmt) Exec([]driver.Value) (driver.Result, error) { return nil, ErrNoLease }
func (s *guardedStmt) Query([]driver.Value) (driver.Rows, error)  { return nil, ErrNoLease }

func (s *guardedStmt) NumInput() int { return s.raw.NumInput() }

func (s *guardedStmt) Close() error {
	if s.conn.conn.isClosed.Load() {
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
