package fencepgx

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"fencegate.invalid/fencegate/internal/guard"
	"fencegate.invalid/fencegate/internal/lease"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
)

// sendOne is sendAfterEnter for a single statement. A tracer would not see that as a query.
func (p *Pool) sendOne(ctx context.Context, sql string, args []any) (pgx.BatchResults, error) {
	if p.isTraced {
		return nil, nil
	}
	results, err := p.sendAfterEnter(ctx, &pgx.QueuedQuery{SQL: sql, Arguments: args})
	if errors.As(err, &pgx.ErrPreprocessingBatch{}) {
		return nil, nil // Nothing has run. Sent alone, the statement gets its usual error.
	}
	return results, err
}

// sendAfterEnter sends `enter` and the queries as one batch: in one round trip, and in one implicit
// transaction. After a refusal the server skips the queries.
//
// Without results and error nothing has run, and the caller sends the queries through the connection's guard.
func (p *Pool) sendAfterEnter(ctx context.Context, queries ...*pgx.QueuedQuery) (pgx.BatchResults, error) {
	if p.isSimple || len(queries) == 0 || slices.ContainsFunc(queries, needsGuard) {
		return nil, nil
	}
	leases, err := p.policy.Leases(ctx)
	if err != nil || len(leases) == 0 {
		return nil, err
	}
	batch := &pgx.Batch{}
	tokens := guard.Tokens(leases)
	lists := tokens.Lists()
	batch.Queue("select "+tokens.UnlessOnStandby("enter"), lists[0], secret{&lists[1]})
	for _, query := range queries {
		// A copy, because pgx notes in each query how this connection has prepared it.
		batch.Queue(query.SQL, query.Arguments...).Fn = query.Fn
	}
	results := p.pool.SendBatch(ctx, batch)
	finish := func(err error) error {
		// The batch commits by itself, and a pooler may have dropped all of its results.
		if lease.IsFatal(err) {
			err = fmt.Errorf("%w: %w", lease.ErrOutcomeUnknown, err)
		}
		return p.policy.Observe(ctx, err)
	}
	if _, err := results.Exec(); err != nil {
		// The connection's guard renews the lease after a restart of Postgres, or explains the error.
		if err = closeBatch(results, err); lease.IsRefusal(err) || lease.IsDenied(err) {
			return nil, nil
		}
		return nil, finish(err)
	}
	return &batchResults{BatchResults: results, finish: finish}, nil
}

func needsGuard(query *pgx.QueuedQuery) bool {
	return slices.ContainsFunc(query.Arguments, isOption) || !guard.Classify(query.SQL).FitsBatch()
}

// isOption reports whether the argument is one that a batch does not take, or that may replace the text.
func isOption(arg any) bool {
	switch arg.(type) {
	case pgx.QueryExecMode, pgx.QueryResultFormats, pgx.QueryResultFormatsByOID:
		return true
	}
	return asRewriter(arg) != nil
}

// secret is an argument whose text neither fmt nor encoding/json shows, and so no tracer's log.
type secret struct{ text *string }

func (s secret) TextValue() (pgtype.Text, error) {
	return pgtype.Text{String: *s.text, Valid: true}, nil
}

// closeBatch returns the earlier error, or else that of the commit.
func closeBatch(results pgx.BatchResults, err error) error {
	if closeErr := results.Close(); err == nil {
		return closeErr
	}
	return err
}

// batchResults ends the guard of its batch when it is closed.
type batchResults struct {
	pgx.BatchResults
	// Nil after Close.
	finish guard.Finish
	err    error
}

func (b *batchResults) Close() error {
	if finish := b.finish; finish != nil {
		b.finish = nil
		b.err = finish(b.BatchResults.Close())
	}
	return b.err
}
