package fencepgx

import (
	"context"
	"slices"

	"fencegate.invalid/fencegate/internal/guard"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// conn sends statements under the guard, for the pool and for its transactions.
type conn struct {
	raw   *pgx.Conn
	guard *guard.Guard
	// Returns the connection to the pool. Rows and batch results call it when they are closed.
	release func()
}

func (c conn) exec(ctx context.Context, sql string, args []any) (tag pgconn.CommandTag, err error) {
	err = c.guard.Exec(ctx, guard.Classify(c.text(ctx, sql, args)), func() error {
		tag, err = c.raw.Exec(ctx, sql, args...)
		return err
	})
	if showsWrite(tag) {
		c.guard.Writes.Add()
	}
	return tag, err
}

func (c conn) query(ctx context.Context, sql string, args []any) (pgx.Rows, error) {
	var inner pgx.Rows
	statement := guard.Classify(c.text(ctx, sql, args))
	finish, err := c.guard.Query(ctx, statement, func(isWrapped bool) (hasMore bool, _ error) {
		raw, err := c.raw.Query(ctx, sql, args...)
		if inner = nil; err != nil {
			raw.Close()
			return false, err
		} else if inner = raw; !isWrapped {
			return false, nil
		}
		inner, hasMore = readAhead(raw)
		return hasMore, raw.Err()
	})
	if inner == nil {
		c.release()
		return failedRows(err)
	}
	guarded := &rows{Rows: inner, finish: func(err error) error {
		if showsWrite(inner.CommandTag()) {
			c.guard.Writes.Add()
		}
		return c.end(ctx, finish, err)
	}}
	if buffered, ok := inner.(*bufferedRows); ok && err != nil {
		buffered.endWith(err)
	}
	return guarded, nil // As in pgx, the errors of the execution are only in the rows.
}

func (c conn) sendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	texts := make([]string, batch.Len())
	for i, queued := range batch.QueuedQueries {
		texts[i] = c.text(ctx, queued.SQL, queued.Arguments)
	}
	statement := guard.Classify(texts...)
	finish, err := c.guard.Start(ctx, statement)
	if err != nil {
		c.release()
		return pgx.FailedBatchResults(batch, err)
	}
	hasWritten := false
	results := sendNoting(ctx, c.raw, batch, func(tag pgconn.CommandTag) {
		hasWritten = hasWritten || showsWrite(tag)
	})
	return &batchResults{BatchResults: results, finish: func(err error) error {
		c.guard.Writes.Note(statement, err)
		if hasWritten {
			c.guard.Writes.Add()
		}
		return c.end(ctx, finish, err)
	}}
}

func (c conn) copyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource,
) (int64, error) {
	// Not Exec, which may send a statement twice: the source can be read only once.
	finish, err := c.guard.Start(ctx, guard.Plain)
	if err != nil {
		return 0, err
	}
	count, err := c.raw.CopyFrom(ctx, table, columns, source)
	if finish != nil {
		err = finish(err)
	} else if count > 0 {
		c.guard.Writes.Add()
	}
	return count, c.guard.Observe(ctx, err)
}

// end follows a statement whose results the application has read. `finish` may be nil.
func (c conn) end(ctx context.Context, finish guard.Finish, err error) error {
	defer c.release()
	if finish == nil {
		return c.guard.Observe(ctx, err)
	}
	return finish(err)
}

// text returns the SQL that pgx will send. If a rewriter fails, pgx gets the same error, and sends nothing.
func (c conn) text(ctx context.Context, sql string, args []any) string {
	var rewriter pgx.QueryRewriter
	for ; len(args) > 0 && isOption(args[0]); args = args[1:] {
		if next := asRewriter(args[0]); next != nil {
			rewriter = next
		}
	}
	if rewriter != nil {
		sql, _, _ = rewriter.RewriteQuery(ctx, c.raw, sql, slices.Clone(args))
	}
	return sql
}

// asRewriter leaves out pgx's named arguments, which only replace placeholders.
func asRewriter(arg any) pgx.QueryRewriter {
	switch arg := arg.(type) {
	case pgx.NamedArgs, pgx.StrictNamedArgs:
		return nil
	case pgx.QueryRewriter:
		return arg
	}
	return nil
}
