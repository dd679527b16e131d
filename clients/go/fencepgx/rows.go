package fencepgx

import (
	"errors"

	"fencegate.invalid/fencegate/internal/guard"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

// rows ends the guard of its query when it is closed.
type rows struct {
	pgx.Rows
	// Nil after Close.
	finish guard.Finish
	err    error
}

// failedRows returns rows with the error, because callers of pgx may look for it only there.
func failedRows(err error) (pgx.Rows, error) {
	return pgx.FailedBatchResults(&pgx.Batch{}, err).Query()
}

// FieldDescriptions is safe on the rows of a batch that has failed, which have no result to describe.
func (r *rows) FieldDescriptions() []pgconn.FieldDescription {
	if r.err != nil {
		return nil
	}
	return r.Rows.FieldDescriptions()
}

func (r *rows) Next() bool {
	if r.finish != nil && r.Rows.Next() {
		return true
	}
	r.Close()
	return false
}

func (r *rows) Scan(dest ...any) error {
	err := r.Rows.Scan(dest...)
	if err != nil {
		r.Close()
	}
	return err
}

func (r *rows) Values() ([]any, error) {
	values, err := r.Rows.Values()
	if err != nil {
		r.Close()
	}
	return values, err
}

func (r *rows) Close() {
	if finish := r.finish; finish != nil {
		r.finish = nil
		r.Rows.Close()
		r.err = finish(r.Rows.Err())
	}
}

func (r *rows) Err() error {
	if r.finish == nil {
		return r.err
	}
	return r.Rows.Err()
}

type row struct{ rows pgx.Rows }

func (r row) Scan(dest ...any) error {
	defer r.rows.Close()
	for _, target := range dest {
		if _, ok := target.(*pgtype.DriverBytes); ok {
			return errors.New("fencepgx: DriverBytes would outlive the rows of QueryRow: use Query")
		}
	}
	found := r.rows.Next()
	if found {
		if err := r.rows.Scan(dest...); err != nil {
			return err
		}
	}
	r.rows.Close()
	if err := r.rows.Err(); err != nil || found {
		return err
	}
	return pgx.ErrNoRows
}
