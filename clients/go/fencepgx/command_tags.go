package fencepgx

import (
	"context"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// showsWrite reports whether the tag is that of a statement that has changed rows.
func showsWrite(tag pgconn.CommandTag) bool {
	changesRows := tag.Insert() || tag.Update() || tag.Delete() || strings.HasPrefix(tag.String(), "MERGE")
	return changesRows && tag.RowsAffected() > 0
}

// notingResults passes on the tag of each result that is read from a batch.
type notingResults struct {
	pgx.BatchResults
	note func(pgconn.CommandTag)
}

func (r notingResults) Exec() (pgconn.CommandTag, error) {
	tag, err := r.BatchResults.Exec()
	r.note(tag)
	return tag, err
}

func (r notingResults) Query() (pgx.Rows, error) {
	inner, err := r.BatchResults.Query()
	if err != nil {
		return inner, err
	}
	return &rows{Rows: inner, finish: func(err error) error {
		r.note(inner.CommandTag())
		return err
	}}, nil
}

func (r notingResults) QueryRow() pgx.Row {
	rows, _ := r.Query()
	return row{rows}
}

// sendNoting sends a batch, and passes on all its tags. Those that Close reads need a callback.
func sendNoting(
	ctx context.Context, conn *pgx.Conn, batch *pgx.Batch, note func(pgconn.CommandTag),
) pgx.BatchResults {
	noting := *batch
	noting.QueuedQueries = nil
	for _, query := range batch.QueuedQueries {
		noting.Queue(query.SQL, query.Arguments...).Fn = func(results pgx.BatchResults) error {
			if query.Fn != nil {
				return query.Fn(notingResults{results, note})
			}
			_, _ = notingResults{results, note}.Exec() // Close returns the error.
			return nil
		}
	}
	return notingResults{conn.SendBatch(ctx, &noting), note}
}
