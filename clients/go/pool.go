package fencegate

import (
	"context"
	"database/sql/driver"
	"fmt"
	"strings"
	"sync"
	"time"

	"fencegate.invalid/fencegate/internal/guard"
)

const (
	requestTimeout = 10 * time.Second
	// minConnectTimeout leaves time for TLS and authentication.
	minConnectTimeout = 6 * time.Second
)

// pool has the client's own connections. It is no sql.DB, which would repeat requests unnoticed, and would
// wait for a driver that ignores its deadline, as lib/pq does on a silent connection.
type pool struct {
	connector driver.Connector
	slots     chan struct{}

	mu       sync.Mutex
	idle     []*connection
	answered time.Time
	isClosed bool
}

// connection runs each request at read committed, whatever the default of the role is.
type connection struct {
	*driverConn
	// A session setting would reach other clients of a pooler, so each request then gets a transaction.
	needsBegin bool
}

func newPool(connector driver.Connector, size int) *pool {
	return &pool{connector: connector, slots: make(chan struct{}, size)}
}

// ask is askOnce, repeated if the connection broke: the server may have closed it long ago.
func (p *pool) ask(ctx context.Context, timeout time.Duration, sql string, args ...string) ([]string, error) {
	row, _, err := p.askTimed(ctx, timeout, sql, args...)
	return row, err
}

// askTimed is ask, and also returns when the request was sent: in a burst that is long after the call.
func (p *pool) askTimed(
	ctx context.Context, timeout time.Duration, sql string, args ...string,
) ([]string, time.Time, error) {
	row, sent, err := p.send(ctx, timeout, sql, args)
	if isOutage(err) && ctx.Err() == nil {
		return p.send(ctx, timeout, sql, args)
	}
	return row, sent, err
}

// askOnce returns the first row of a query whose columns are texts, or nil.
func (p *pool) askOnce(
	ctx context.Context, timeout time.Duration, sql string, args ...string,
) ([]string, error) {
	row, _, err := p.send(ctx, timeout, sql, args)
	return row, err
}

func (p *pool) send(
	ctx context.Context, timeout time.Duration, sql string, args []string,
) (_ []string, sent time.Time, _ error) {
	if err := p.awaitSlot(ctx, timeout); err != nil {
		return nil, sent, err
	}
	defer func() { <-p.slots }()
	conn, err := p.connection(ctx, timeout)
	if err != nil {
		return nil, sent, err
	}
	sent = time.Now()
	row, hasReturned, err := within(ctx, timeout,
		func(ctx context.Context) ([]string, error) { return conn.ask(ctx, sql, args) },
		func([]string) { conn.Discard() })
	switch state := guard.SQLState(err); {
	case err == nil, strings.HasPrefix(state, "ZF") && !conn.needsBegin:
		p.keep(conn)
	case hasReturned:
		go conn.Discard()
	}
	if err = explain(ctx, err); isOutage(err) {
		go closeAll(p.takeIdle()) // They went the same way.
	}
	return row, sent, err
}

// awaitSlot waits as long as the requests ahead get answers.
func (p *pool) awaitSlot(ctx context.Context, timeout time.Duration) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	ticker := time.NewTicker(max(timeout, minConnectTimeout))
	defer ticker.Stop()
	for since := time.Now(); ; {
		select {
		case p.slots <- struct{}{}:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		case now := <-ticker.C:
			p.mu.Lock()
			isSilent := p.answered.Before(since)
			p.mu.Unlock()
			if isSilent {
				return fmt.Errorf("%w for %v", ErrNoAnswer, now.Sub(since).Round(time.Second))
			}
			since = now
		}
	}
}

func (p *pool) connection(ctx context.Context, timeout time.Duration) (*connection, error) {
	p.mu.Lock()
	if last := len(p.idle) - 1; last >= 0 {
		defer p.mu.Unlock()
		conn := p.idle[last]
		p.idle = p.idle[:last]
		return conn, nil
	}
	p.mu.Unlock()
	return connect(ctx, p.connector, timeout)
}

func (p *pool) keep(conn *connection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.answered = time.Now(); p.isClosed {
		go conn.Discard()
	} else {
		p.idle = append(p.idle, conn)
	}
}

func (p *pool) takeIdle() (idle []*connection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	idle, p.idle = p.idle, nil
	return idle
}

// close closes the idle connections. Later requests still work, each on a new one.
func (p *pool) close() {
	p.mu.Lock()
	p.isClosed = true
	p.mu.Unlock()
	closeAll(p.takeIdle())
}

func closeAll(connections []*connection) {
	for _, conn := range connections {
		conn.Discard()
	}
}

func connect(ctx context.Context, connector driver.Connector, timeout time.Duration) (*connection, error) {
	const needsBegin = `select (current_setting('default_transaction_isolation') <> 'read committed'
		or current_setting('default_transaction_read_only') = 'on')::text`
	open := func(ctx context.Context) (*connection, error) {
		conn, err := openDriverConn(ctx, connector)
		if err != nil {
			return nil, err
		}
		answer, err := conn.Ask(ctx, needsBegin)
		if err != nil {
			conn.Discard()
			return nil, err
		}
		return &connection{conn, answer == "true"}, nil
	}
	conn, _, err := within(ctx, max(timeout, minConnectTimeout), open, func(late *connection) {
		if late != nil {
			late.Discard()
		}
	})
	return conn, explain(ctx, err)
}

func (c *connection) ask(ctx context.Context, sql string, args []string) ([]string, error) {
	if !c.needsBegin {
		return c.firstRow(ctx, sql, args)
	}
	if err := c.Exec(ctx, "begin isolation level read committed, read write"); err != nil {
		return nil, err
	}
	row, err := c.firstRow(ctx, sql, args)
	if err != nil {
		return nil, err
	}
	return row, c.Exec(ctx, "commit")
}

// within stops waiting for a call after the timeout. It then passes the call's late result to `abandon`.
func within[T any](
	ctx context.Context, timeout time.Duration, call func(context.Context) (T, error), abandon func(T),
) (_ T, hasReturned bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var result, zero T
	var err error
	delivered := make(chan struct{})
	go func() {
		result, err = call(ctx)
		select {
		case delivered <- struct{}{}:
		case <-ctx.Done():
			abandon(result)
		}
	}()
	select {
	case <-delivered:
		return result, true, err
	case <-ctx.Done():
		return zero, false, fmt.Errorf("timeout after %v", timeout.Round(time.Millisecond))
	}
}

// explain adds the remedy to an error of the driver.
func explain(ctx context.Context, err error) error {
	switch state := guard.SQLState(err); {
	case err == nil:
		return nil
	case state == "" && ctx.Err() != nil:
		return ctx.Err()
	case state == "":
		return fmt.Errorf("%w: %w", ErrNoAnswer, err)
	case state == "3F000", state == "42883", state == "42P01":
		return fmt.Errorf("fencegate: the schema fencegate is missing or old: call Client.Migrate: %w", err)
	case state == "42P05", state == "26000":
		return fmt.Errorf("fencegate: a pooler mixes up prepared statements: "+
			"set default_query_exec_mode=exec for pgx, or binary_parameters=yes for lib/pq: %w", err)
	}
	return err
}
