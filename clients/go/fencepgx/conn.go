package fencepgx

import (
	"context"
	"slices"
	"time"

	"fencegate.invalid/fencegate/internal/guard"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// conn sends statements under the guard, for the pool and for its transactions.
type conn struct {
	raw     *pgx.Conn
	session *guard.Session
	// Returns the connection to the pool. Rows and batch results call it when they are closed.
	release func()
}

func (c conn) exec(ctx context.Context, sql string, args []any) (tag pgconn.CommandTag, err error) {
	err = c.session.Run(ctx, guard.Classify(c.text(ctx, sql, args)), func(bool) error {
		tag, err = c.raw.Exec(ctx, sql, args...)
		return err
	})
	return tag, err
}

func (c conn) query(ctx context.Context, sql string, args []any) (pgx.Rows, error) {
	finish, err := c.start(ctx, c.text(ctx, sql, args))
	if err != nil {
		return failedRows(err)
	}
	inner, err := c.raw.Query(ctx, sql, args...)
	return newRows(inner, err, finish)
}

func (c conn) sendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	texts := make([]string, batch.Len())
	for i, queued := range batch.QueuedQueries {
		texts[i] = c.text(ctx, queued.SQL, queued.Arguments)
	}
	finish, err := c.start(ctx, texts...)
	if err != nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return &batchResults{BatchResults: c.raw.SendBatch(ctx, batch), finish: finish}
}

func (c conn) copyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource,
) (int64, error) {
	// Not Run, which may send a statement twice: the source can be read only once.
	finish, err := c.session.Start(ctx, guard.Plain)
	if err != nil {
		return 0, err
	}
	count, err := c.raw.CopyFrom(ctx, table, columns, source)
	if finish != nil {
		err = finish(err)
	}
	return count, err
}

// start guards statements whose results the program reads. Its result also releases the connection.
func (c conn) start(ctx context.Context, texts ...string) (guard.Finish, error) {
	finish, err := c.session.Start(ctx, guard.Classify(texts...))
	if err != nil {
		c.release()
		return nil, err
	}
	return func(err error) error {
		defer c.release()
		if finish == nil {
			return err
		}
		return finish(err)
	}, nil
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

// bypass implements guard.Conn.
type bypass struct {
	raw      *pgx.Conn
	isSimple bool
}

func (b bypass) Exec(ctx context.Context, sql string) error {
	_, err := b.raw.Exec(ctx, sql)
	return err
}

func (b bypass) Ask(ctx context.Context, sql string, texts ...string) (answer string, err error) {
	args := asArguments(texts)
	if b.isSimple {
		args = slices.Insert(args, 0, any(pgx.QueryExecModeExec))
	}
	err = b.raw.QueryRow(ctx, sql, args...).Scan(&answer)
	return answer, err
}

func (b bypass) TxStatus() byte { return b.raw.PgConn().TxStatus() }
func (b bypass) PID() uint32    { return b.raw.PgConn().PID() }

func (b bypass) Discard() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = b.raw.Close(ctx)
}

func asArguments(texts []string) []any {
	args := make([]any, len(texts))
	for i, text := range texts {
		args[i] = text
	}
	return args
}
