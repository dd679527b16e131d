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
	"log/slog"

	"fencegate.invalid/fencegate/internal/guard"
	"fencegate.invalid/fencegate/internal/lease"
	"fencegate.invalid/fencegate/internal/service"
)

// Work runs under a lease. Its context carries the lease, and ends when the lease is lost.
type Work func(ctx context.Context) error

// Confirm asks another lock service whether the caller still holds its lock, and returns an error if not. The
// number is the lock's own rising one, or zero. Its context ends after ten seconds.
//
// An answer from memory is not enough: with it, a former holder takes the fence from its successor.
type Confirm func(ctx context.Context) (number int64, err error)

// Client gives out the locks of one database. It is safe for concurrent use.
type Client struct {
	// Logger gets warnings and skipped jobs. Nil means [slog.Default]. Set it before the first call.
	Logger *slog.Logger

	connector driver.Connector
	service   *service.Service
}

// New returns a client that keeps up to five connections of its own, so that a busy pool cannot delay a
// renewal. It connects at its first call. The connector is that of the driver: pgx's stdlib, or lib/pq.
func New(connector driver.Connector) *Client {
	c := &Client{connector: connector}
	c.service = service.New(connector, c.logger)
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
	held, err := c.service.Acquire(ctx, settings)
	if err != nil {
		return err
	}
	return c.run(ctx, held, work)
}

// Take runs the work under a lock that the caller holds in another service. From its start, Postgres refuses
// the earlier holders of that lock. Take has to return before the caller unlocks.
//
// The lease has no expiry, and keeping the other lock alive is up to the caller. Take calls confirm again
// only after a restart of Postgres. About a second after another client has taken the fence, the work's
// context is cancelled.
func (c *Client) Take(ctx context.Context, name string, confirm Confirm, work Work) error {
	if err := lease.CheckName(name); err != nil {
		return err
	}
	held, err := c.service.Take(ctx, name, confirm)
	if err != nil {
		return err
	}
	return c.run(ctx, held, work)
}

// Adopt runs the work under the lease of another process, which it neither renews nor releases. The token is
// that process's [Lease.Token], also one of several locks.
func (c *Client) Adopt(ctx context.Context, name, token string, work Work) error {
	held, err := c.service.Adopt(name, token)
	if err != nil {
		return err
	}
	return c.run(ctx, held, work)
}

// Guard returns a connector for [database/sql.OpenDB] whose statements run under the leases of their context.
// A transaction keeps the leases with which it began.
//
// A statement without a lease fails with [ErrNoLease], unless its context is from [Unguarded]. So a call
// that forgets the context, such as db.Exec, cannot write after the lock is lost.
func (c *Client) Guard(connector driver.Connector) driver.Connector {
	return guard.NewConnector(connector, guard.Policy{Database: c.service})
}

// GuardShared is [Client.Guard] for a pool that code without locks uses, too. A statement without a lease is
// sent as it is, also one that has only forgotten its context.
func (c *Client) GuardShared(connector driver.Connector) driver.Connector {
	return guard.NewConnector(connector, guard.Policy{Database: c.service, IsShared: true})
}

// GuardBound is [Client.Guard] for libraries that pass no context. Every statement runs under the leases that
// ctx has now. Call it inside the work: afterwards, the statements fail with [ErrLeaseLost].
func (c *Client) GuardBound(ctx context.Context, connector driver.Connector) driver.Connector {
	return guard.NewConnector(connector, guard.Policy{Database: c.service, Bound: lease.FromContext(ctx)})
}

// Close ends all waits, releases all leases, and closes the client's connections. Work that still runs loses
// its lease. Call it before the program exits, or other clients wait until its leases expire.
func (c *Client) Close() error { return c.service.Close() }

func (c *Client) logger() *slog.Logger {
	if c.Logger != nil {
		return c.Logger
	}
	return slog.Default()
}
