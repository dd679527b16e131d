package guard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"fencegate.invalid/fencegate/internal/lease"
)

const (
	// ReadAheadBytes is how much of a result the guard reads before the application gets the first row.
	//
	// Without the guard, Postgres commits as soon as the socket's buffers have taken the last row. Programs
	// rely on that when they write to the returned rows on another connection, or never close the result. So
	// the guard commits first whenever those buffers could have taken the result. It streams a larger one.
	ReadAheadBytes = 4 << 20
	// RowBytes and ValueBytes are what the protocol adds to each row and to each value.
	RowBytes, ValueBytes = 7, 4

	// cleanupTimeout is how long the guard goes on with a commit after the context has ended.
	cleanupTimeout = 5 * time.Second
)

// startTransaction begins a transaction for one statement.
func (g *Guard) startTransaction(
	ctx context.Context, leases []*lease.Lease, preamble preamble,
) (Finish, error) {
	g.status = statusOpen
	if err := g.beginAndAdmit(ctx, leases, preamble); err != nil {
		if g.endTransaction(ctx, "rollback") != nil {
			g.conn.Discard()
		}
		return nil, err
	}
	return func(err error) error { return g.Observe(ctx, g.commit(ctx, err)) }, nil
}

func (g *Guard) beginAndAdmit(ctx context.Context, leases []*lease.Lease, preamble preamble) error {
	query := g.conn.BeginAndQuery
	if len(preamble) > 0 {
		if err := g.conn.Exec(ctx, "begin"); err != nil {
			return err
		}
		if err := preamble.send(ctx, g.conn); err != nil {
			return err
		}
		query = g.conn.Query
	}
	_, err := g.admit(ctx, leases, query)
	return err
}

// commit commits even after an error. If the statement has failed, Postgres rolls back instead. Any other
// error is from the client, such as from a scan, and would not have kept autocommit from committing.
func (g *Guard) commit(ctx context.Context, statementErr error) error {
	err := g.endTransaction(ctx, "commit")
	switch {
	case err == nil:
		return statementErr
	case lease.SQLState(err) != "" && !lease.IsDisconnection(err) && !lease.IsFatal(err):
		if statementErr != nil {
			return errors.Join(statementErr, err)
		}
		return err
	}
	g.conn.Discard()
	// Not wrapped: after driver.ErrBadConn, database/sql would send the statement again.
	return cmp.Or(statementErr, fmt.Errorf("%w: %v", lease.ErrOutcomeUnknown, err))
}

func (g *Guard) endTransaction(ctx context.Context, sql string) error {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	g.status = statusIdle
	return g.conn.Exec(ctx, sql)
}

// startSession has the session hold the tokens' locks for one statement, so that a successor disconnects it.
func (g *Guard) startSession(ctx context.Context, leases []*lease.Lease) (Finish, error) {
	if err := g.requireDirect(ctx); err != nil {
		return nil, err
	} else if _, err := g.admit(ctx, leases, g.conn.Query); err != nil {
		return nil, err
	}
	for _, l := range leases {
		if token, err := g.callEach(ctx, "enter_session", l); err != nil {
			g.conn.Discard()
			return nil, l.Refused(token, err)
		}
	}
	return func(err error) error { return g.Observe(ctx, g.leaveSession(ctx, leases, err)) }, nil
}

func (g *Guard) leaveSession(ctx context.Context, leases []*lease.Lease, statementErr error) error {
	if g.conn.TxStatus() != statusIdle {
		g.conn.Discard()
		return cmp.Or(statementErr,
			fmt.Errorf("%w: it left a transaction open, which was rolled back", lease.ErrUnguardable))
	}
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	sql, args := Tokens(leases).Call("leave_session")
	if _, err := g.conn.Query(ctx, sql, args...); err != nil {
		g.conn.Discard() // Otherwise the next user of the connection would write with the token.
	}
	return statementErr
}

// requireDirect fails unless the connection has a session of its own on the primary.
func (g *Guard) requireDirect(ctx context.Context) error {
	if g.conn.PID() == 0 {
		return cannotSpan("the driver is not pgx, or a wrapper hides it")
	}
	row, err := g.conn.Query(ctx, "select pg_backend_pid()::text, pg_catalog.pg_is_in_recovery()::text")
	switch {
	case err != nil:
		return err
	case row[1] == "true":
		return cannotSpan("this server is a standby, which could be promoted between them")
	case row[0] != strconv.FormatUint(uint64(g.conn.PID()), 10):
		return cannotSpan("the session's process id differs from the one announced at login, " +
			"as it does behind a pooler or a proxy such as Neon's")
	}
	return nil
}

func cannotSpan(cause string) error {
	return fmt.Errorf("%w: it spans transactions, and %s. To send it anyway, pass Unguarded(ctx). "+
		"If it writes, protect its tables, and call fencegate.enter in each of its transactions",
		lease.ErrUnguardable, cause)
}

// forCleanup returns a context that ends some time after its parent.
func forCleanup(parent context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))
	stop := context.AfterFunc(parent, func() { time.AfterFunc(cleanupTimeout, cancel) })
	return ctx, func() {
		stop()
		cancel()
	}
}
