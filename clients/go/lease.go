package fencegate

import (
	"context"
	"database/sql"
	"net/http"
	"strings"

	"fencegate.invalid/fencegate/internal/lease"
)

const tokenHeader = "Fencing-Token"

// Lease is the ownership of a lock, or of several. Work gets it from [FromContext].
type Lease lease.Lease

func (l *Lease) inner() *lease.Lease { return (*lease.Lease)(l) }

// FromContext returns the innermost lease of the context, or nil.
func FromContext(ctx context.Context) *Lease {
	leases := lease.FromContext(ctx)
	if len(leases) == 0 {
		return nil
	}
	return (*Lease)(leases[len(leases)-1])
}

// Unguarded returns a context without leases, whose statements a guarded pool sends as they are. It still
// ends with its parent: add [context.WithoutCancel] for work that outlives the lock, and to record a
// failure, because a lost lease cancels the context of the work.
func Unguarded(ctx context.Context) context.Context { return lease.Unguarded(ctx) }

// Name returns the name of the lock or of its slot. Commas separate several names.
func (l *Lease) Name() string { return l.inner().Name() }

// Token returns the secret with which any process can write under the lease. For several locks it is their
// tokens, separated by spaces.
func (l *Lease) Token() string { return strings.Join(l.inner().Tokens().Texts(), " ") }

// Tokens returns the token of each lock.
func (l *Lease) Tokens() map[string]string {
	tokens := map[string]string{}
	for _, token := range l.inner().Tokens() {
		tokens[token.Fence] = token.Text
	}
	return tokens
}

// Number returns the public part of the first token. It rises with each holder of the lock.
func (l *Lease) Number() int64 { return l.inner().Tokens()[0].Number() }

// SetHeader sets Fencing-Token, with which the receiver of a request writes under the lease.
func (l *Lease) SetHeader(header http.Header) { header.Set(tokenHeader, l.Token()) }

// String keeps the token out of logs.
func (l *Lease) String() string { return l.inner().String() }

// GoString keeps the token out of logs.
func (l *Lease) GoString() string { return l.String() }

// Complete stores the success of a job of [Client.OnceFor] in the job's last transaction. If that commits,
// the scheduled time is done, even if the process dies before the release. If it does not commit, the job
// fails with [ErrUncommitted], even if the work returns nil. For pgx, call fencepgx.Complete.
//
// If an earlier transaction of this run has committed its call, the error is [ErrAlreadyCompleted].
func (l *Lease) Complete(ctx context.Context, tx *sql.Tx) error {
	return l.inner().Complete(func(query, fence, token string) error {
		_, err := tx.ExecContext(ctx, query, fence, token)
		return err
	})
}

// Check returns [ErrLeaseLost] if another client may have the lock. Call it before effects such as an email.
// It asks the database if this process does not renew the lease.
func (l *Lease) Check(ctx context.Context) error { return l.inner().Check(ctx) }
