// Package fencepgx guards a pool of pgx 5: its statements run under the leases of their context.
//
// If you use "lock table" at repeatable read or serializable, send it before you call tx.Conn,
// tx.LargeObjects or tx.Begin. Otherwise Postgres takes the snapshot before the table is locked.
//
// After "discard all" on a guarded pool, one statement can fail with 26000, even if it has no arguments.
//
// A batch that uses Batch.BeginTx fails under the guard.
package fencepgx

import (
	"context"
	"fmt"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/internal/drivers"
	"fencegate.invalid/fencegate/internal/guard"
	"fencegate.invalid/fencegate/internal/lease"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Pool has the methods of *pgxpool.Pool that send statements, so it fits interfaces such as sqlc's DBTX. It
// has no Acquire, because the guard could not see what that connection sends.
type Pool struct {
	pool   *pgxpool.Pool
	policy guard.Policy
	// With the simple protocol, a batch would have the token in its text, and so in the server's log.
	isSimple bool
	isTraced bool
}

// Guard returns a pool that refuses statements without a lease, as [fencegate.Client.Guard] does. The caller
// still closes the pool that it passed.
func Guard(locks *fencegate.Client, pool *pgxpool.Pool) *Pool {
	config := pool.Config().ConnConfig
	return &Pool{
		pool:     pool,
		policy:   guard.PolicyOf(locks.Guard(nil)),
		isSimple: config.DefaultQueryExecMode == pgx.QueryExecModeSimpleProtocol,
		isTraced: config.Tracer != nil,
	}
}

// GuardShared is [Guard] for a pool that is also used without locks. A statement whose context has no lease
// is sent unguarded. So if your work forgets to pass its context, it can write after the lock is lost.
func GuardShared(locks *fencegate.Client, pool *pgxpool.Pool) *Pool {
	guarded := Guard(locks, pool)
	guarded.policy.IsShared = true
	return guarded
}

// Exec is [pgxpool.Pool.Exec] under the guard.
func (p *Pool) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	if results, err := p.sendOne(ctx, sql, args); err != nil {
		return pgconn.CommandTag{}, err
	} else if results != nil {
		tag, err := results.Exec()
		return tag, closeBatch(results, err)
	}
	c, err := p.acquire(ctx)
	if err != nil {
		return pgconn.CommandTag{}, err
	}
	defer c.release()
	return c.exec(ctx, sql, args)
}

// Query is [pgxpool.Pool.Query] under the guard. Check Err after you have read the rows, because it also
// reports a failed commit.
func (p *Pool) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	if results, err := p.sendOne(ctx, sql, args); err != nil {
		return failedRows(err)
	} else if results != nil {
		inner, err := results.Query()
		guarded := &rows{Rows: inner, finish: func(err error) error { return closeBatch(results, err) }}
		if err != nil {
			guarded.Close()
		}
		if lease.SQLState(err) != "" {
			return guarded, nil // As in pgx, the errors of the execution are only in the rows.
		}
		return guarded, err
	}
	c, err := p.acquire(ctx)
	if err != nil {
		return failedRows(err)
	}
	return c.query(ctx, sql, args)
}

// QueryRow is [pgxpool.Pool.QueryRow] under the guard.
func (p *Pool) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	rows, _ := p.Query(ctx, sql, args...)
	return row{rows}
}

// SendBatch is [pgxpool.Pool.SendBatch] under the guard. Check the error of Close, because it also reports a
// failed commit.
func (p *Pool) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	// Only a batch with BeginTx has a transaction in its results.
	if pgx.FailedBatchResults(batch, nil).Tx() != nil {
		return pgx.FailedBatchResults(batch,
			fmt.Errorf("%w: call the pool's BeginTx instead of the batch's", fencegate.ErrUnguardable))
	}
	if results, err := p.sendAfterEnter(ctx, batch.QueuedQueries...); err != nil {
		return pgx.FailedBatchResults(batch, err)
	} else if results != nil {
		return results
	}
	c, err := p.acquire(ctx)
	if err != nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return c.sendBatch(ctx, batch)
}

// CopyFrom is [pgxpool.Pool.CopyFrom] under the guard.
func (p *Pool) CopyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource,
) (int64, error) {
	c, err := p.acquire(ctx)
	if err != nil {
		return 0, err
	}
	defer c.release()
	return c.copyFrom(ctx, table, columns, source)
}

// Begin is [Pool.BeginTx] with the default options.
func (p *Pool) Begin(ctx context.Context) (pgx.Tx, error) { return p.BeginTx(ctx, pgx.TxOptions{}) }

// BeginTx begins a transaction, which keeps the leases of ctx.
func (p *Pool) BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	for _, sql := range []string{options.BeginQuery, options.CommitQuery} {
		if sql != "" && !guard.Classify(sql).IsControl() {
			return nil, fmt.Errorf("%w: BeginQuery and CommitQuery may only control the transaction",
				fencegate.ErrUnguardable)
		}
	}
	c, err := p.acquire(ctx)
	if err != nil {
		return nil, err
	}
	t := &tx{shared: &shared{ctx: ctx, release: c.release}, conn: conn{c.raw, c.guard, func() {}}}
	err = c.guard.Begin(ctx, context.Background(), func() (err error) {
		t.inner, err = c.raw.BeginTx(ctx, options)
		return err
	})
	if err != nil {
		c.release()
		return nil, err
	}
	return t, nil
}

// Ping is [pgxpool.Pool.Ping]. It needs no lease.
func (p *Pool) Ping(ctx context.Context) error { return p.policy.Observe(ctx, p.pool.Ping(ctx)) }

func (p *Pool) acquire(ctx context.Context) (conn, error) {
	pooled, err := p.pool.Acquire(ctx)
	if err != nil {
		return conn{}, p.policy.Observe(ctx, err)
	}
	raw := pooled.Conn()
	return conn{raw, guard.New(p.policy, drivers.AsPgx(raw)), pooled.Release}, nil
}
