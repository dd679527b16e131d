// Package fencegate provides locks whose former holders cannot write to Postgres.
//
// [Client.Do] acquires a lock, renews its lease, and runs a function with a context that carries the lease.
// A pool from [Client.Guard] presents the lease's token with every statement that has this context. Postgres
// refuses the statement if another client has had the lock since.
//
//	locks := fencegate.New(connector)
//	db := sql.OpenDB(locks.Guard(connector))
//	err := locks.Do(ctx, "billing", func(ctx context.Context) error {
//		_, err := db.ExecContext(ctx, "update invoice set paid = true")
//		return err
//	})
//
// The database decides which client writes. The client's clock only decides when the context ends.
package fencegate

import (
	"context"
	"database/sql/driver"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"

	"fencegate.invalid/fencegate/internal/guard"
)

// maxRequests limits the connections that acquire and release. The renewer and the listener have one each.
const maxRequests = 3

// Work runs under a lease. Its context carries the lease, and ends when the lease is lost.
type Work func(ctx context.Context) error

// Client gives out the locks of one database. It is safe for concurrent use.
type Client struct {
	// Logger gets warnings, such as failed renewals. Nil means [slog.Default]. Set it before the first call.
	Logger *slog.Logger

	connector driver.Connector
	pool      *pool
	renewer   *renewer
	listener  *listener
	refusals  *refusals
	queues    localQueues
	identity  atomic.Pointer[identity]

	// Ends with Close.
	open       context.Context
	markClosed context.CancelFunc

	mu         sync.Mutex
	granted    map[*Lease]struct{}
	background sync.WaitGroup
}

// New returns a client that keeps up to five connections of its own, so that a busy pool cannot delay a
// renewal. It connects at its first call. The connector is that of the driver: pgx's stdlib, or lib/pq.
func New(connector driver.Connector) *Client {
	c := &Client{connector: connector, pool: newPool(connector, maxRequests), granted: map[*Lease]struct{}{}}
	c.open, c.markClosed = context.WithCancel(context.Background())
	c.renewer, c.listener, c.refusals = newRenewer(c), newListener(c), newRefusals(c)
	return c
}

// Do waits for the lock, runs the work, and releases the lock. Waiters get it in the order of their arrival.
// Locks are not re-entrant.
//
// Do returns the error of the work. The error also matches [ErrLeaseLost] if the lease did not last until
// the work returned. If ctx ends, the work's context ends too, but the lock is held until the work returns.
func (c *Client) Do(ctx context.Context, name string, work Work, options ...Option) error {
	return c.DoAll(ctx, []string{name}, work, options...)
}

// DoAll is [Client.Do] for several locks. It acquires all of them or none, so two callers cannot deadlock.
func (c *Client) DoAll(ctx context.Context, names []string, work Work, options ...Option) error {
	settings, err := newSettings(names, options)
	if err != nil {
		return err
	}
	return c.do(ctx, settings, work)
}

func (c *Client) do(ctx context.Context, settings *settings, work Work) error {
	if err := c.refuseSelfWait(ctx, settings); err != nil {
		return err
	}
	if outer, err := c.outerLease(ctx, settings); err != nil {
		return err
	} else if outer != nil {
		return c.runUnderOuter(ctx, outer, settings, work)
	}
	lease, err := c.obtain(ctx, func(ctx context.Context) (*Lease, error) { return c.acquire(ctx, settings) })
	if err != nil {
		return err
	}
	return lease.run(ctx, work)
}

// obtain returns as soon as ctx ends, but lets `get` go on: its request may still be granted. That lease is
// released, or other clients would wait for it.
func (c *Client) obtain(ctx context.Context, get func(context.Context) (*Lease, error)) (*Lease, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	wanted, cancel := c.whileOpen(ctx)
	defer cancel()
	var lease *Lease
	var err error
	delivered := make(chan struct{})
	c.inBackground(func() {
		lease, err = get(wanted)
		select {
		case delivered <- struct{}{}:
		case <-wanted.Done():
			if lease != nil {
				lease.end(ErrClosed)
				_ = lease.release(unused)
			}
		}
	})
	select {
	case <-delivered:
		if err == nil || wanted.Err() == nil {
			return lease, err
		}
	case <-wanted.Done():
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return nil, ErrClosed
}

// whileOpen returns a context that also ends with Close.
func (c *Client) whileOpen(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(c.open, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// inBackground starts a goroutine for which Close waits. After Close it starts none.
func (c *Client) inBackground(task func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open.Err() == nil {
		c.background.Add(1)
		go func() {
			defer c.background.Done()
			task()
		}()
	}
}

// Close ends all waits, releases all leases, and closes the client's connections. Work that still runs loses
// its lease. Call it before the program exits, or other clients wait until its leases expire.
func (c *Client) Close() error {
	c.mu.Lock()
	c.markClosed()
	c.mu.Unlock()
	c.background.Wait()

	c.mu.Lock()
	results := make(chan error, len(c.granted))
	for lease := range c.granted {
		go func() {
			lease.lose("was released by Close")
			results <- lease.release(failed)
		}()
	}
	c.mu.Unlock()
	var errs []error
	for range cap(results) {
		if err := <-results; !errors.Is(err, ErrLeaseLost) {
			errs = append(errs, err)
		}
	}
	c.refusals.report()
	c.pool.close()
	c.renewer.pool.close()
	return errors.Join(errs...)
}

// sharesDatabase reports whether the leases of another client guard this client's pools. In doubt they do:
// then a wrong lease refuses a write, and no write goes unguarded.
func (c *Client) sharesDatabase(ctx context.Context, other *Client) (bool, error) {
	if c == other {
		return true, nil
	}
	a, errA := c.identify(ctx)
	b, errB := other.identify(ctx)
	isSameServer := a.system == b.system || a.system == "" || b.system == ""
	return a.database == b.database && isSameServer, errors.Join(errA, errB)
}

type identity struct{ database, system string }

func (c *Client) identify(ctx context.Context) (identity, error) {
	if known := c.identity.Load(); known != nil {
		return *known, nil
	}
	const selectName = "select current_database()::text, "
	row, err := c.pool.ask(ctx, requestTimeout, selectName+"(pg_control_system()).system_identifier::text")
	if state := guard.SQLState(err); state == "42501" || state == "0A000" { // A managed server may deny it.
		row, err = c.pool.ask(ctx, requestTimeout, selectName+"''")
	}
	if err != nil {
		return identity{}, err
	}
	found := identity{database: row[0], system: row[1]}
	c.identity.Store(&found)
	return found, nil
}

func (c *Client) logger() *slog.Logger {
	if c.Logger != nil {
		return c.Logger
	}
	return slog.Default()
}
