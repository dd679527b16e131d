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
// Safety does not depend on your machine's clock, because Postgres checks the token. The client uses its
// clock only to cancel the work's context when the lease may have expired.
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

// Confirm checks, for [Client.Take], that the caller still holds its external lock, and returns an error if
// not. It also returns a number of that lock that rises with each holder, such as etcd's create revision, or
// zero if there is none. Its context ends after ten seconds.
//
// Confirm must query the lock service. With a cached result, a former holder could take the fence from its
// successor.
//
// Do not return the result of a Redis script or a row count as the number, because its 0 would confirm a lost
// lock. To reveal that mistake, Take fails if the number is 1 and the lock has had a holder before.
type Confirm func(ctx context.Context) (number int64, err error)

// Client acquires locks in one database, and guards your writes to it. It is safe for concurrent use.
type Client struct {
	// Logger gets warnings and skipped jobs. Nil means [slog.Default]. Set it before the first call.
	Logger *slog.Logger

	connector driver.Connector
	service   *service.Service
}

// New returns a client that keeps up to five connections of its own, so that a busy pool cannot delay a
// renewal. It connects at its first call. The connector is that of the driver: pgx's stdlib, or lib/pq.
// With lib/pq, a waiter is not notified of a release, and polls for the lock.
func New(connector driver.Connector) *Client {
	c := &Client{connector: connector}
	c.service = service.New(connector, c.logger)
	return c
}

// Do waits for the lock, runs the work, and releases the lock. Waiters get the lock in the order of their
// arrival. Locks are not re-entrant.
//
// Only ctx and [Wait] limit the wait for another holder. However, the wait fails 30 seconds into an outage,
// and can fail at once if the database is already unreachable.
//
// Do returns the error of the work. If the lease was lost before the work returned, the error also matches
// [ErrLeaseLost], even if all your writes had committed. If ctx ends, the work's context ends too, but the
// lock is held until the work returns.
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

// Take fences an external lock: one that you already hold in another service, such as Redis. It runs the
// work, and from then on Postgres refuses the writes of the lock's earlier holders.
//
// The lease has no expiry. You must keep the external lock alive yourself, and release it after Take has
// returned. Take calls confirm at the start, and again after a restart of Postgres. If another client takes
// the fence, the work's context is cancelled about a second later.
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

// Adopt runs the work under the lease of another process, which still renews and releases it. The token is
// the holder's [Lease.Token], and may be that of a lease with several locks. It is not checked until you use
// it.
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
//
// If a statement in autocommit returns more than 4 MiB, the guard commits after the last row, or when you
// close the rows. With a smaller result, it commits before you get the first row.
func (c *Client) Guard(connector driver.Connector) driver.Connector {
	return guard.NewConnector(connector, guard.Policy{Database: c.service})
}

// GuardShared is [Client.Guard] for a pool that is also used without locks. A statement whose context has no
// lease is sent unguarded. So if your work forgets to pass its context, it can write after the lock is lost.
func (c *Client) GuardShared(connector driver.Connector) driver.Connector {
	return guard.NewConnector(connector, guard.Policy{Database: c.service, IsShared: true})
}

// GuardBound is [Client.Guard] for libraries that pass no context. Every statement runs under the leases that
// ctx has now. Call it inside the work, with the work's context. Once the work has returned, the connector's
// statements fail with [ErrLeaseLost].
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
