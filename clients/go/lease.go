package fencegate

import (
	"context"
	"database/sql"
	"net/http"
	"strings"

	"fencegate.invalid/fencegate/internal/lease"
)

const tokenHeader = "Fencing-Token"

// Lease is the right to write under a lock, or under several. Your work gets it from [FromContext].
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

// Unguarded returns a context without leases. A guarded pool sends its statements without a token.
// It does not remove the leases of an open transaction, or of [Client.GuardBound].
//
// The context is still cancelled with its parent, and the work's context is cancelled when the lease is lost
// or the work returns. So add [context.WithoutCancel] for work that outlives the lock, or to record a failure
// after a loss.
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

// SetHeader sets the HTTP header Fencing-Token, which lets another service write under this lease.
func (l *Lease) SetHeader(header http.Header) { header.Set(tokenHeader, l.Token()) }

// String returns the lock's name and the token's number. It omits the secret token, so it is safe to log.
func (l *Lease) String() string { return l.inner().String() }

// GoString is [Lease.String] for the %#v format, so that it does not print the token either.
func (l *Lease) GoString() string { return l.String() }

// Complete stores the success of a job of [Client.OnceFor] in the job's last transaction. If that commits,
// the scheduled time is done, even if the process dies before the release. If it does not commit, the job
// fails with [ErrUncommitted], even if the work returns nil. For pgx, call fencepgx.Complete.
//
// If an earlier transaction of this run called Complete, and committed, the error is [ErrAlreadyCompleted].
func (l *Lease) Complete(ctx context.Context, tx *sql.Tx) error {
	return l.inner().Complete(func(query, fence, token string) error {
		_, err := tx.ExecContext(ctx, query, fence, token)
		return err
	})
}

// Check returns [ErrLeaseLost] if another client may have the lock. Call it before side effects such as
// emails. It queries the database only if this process does not renew the lease, as under [Client.Adopt] or
// [Client.Take].
func (l *Lease) Check(ctx context.Context) error { return l.inner().Check(ctx) }
