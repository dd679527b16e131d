package guard

import (
	"context"
	"fmt"
	"strings"
)

// Lease is what the guard needs of a lease.
type Lease interface {
	// Call returns a query that calls an SQL function with each fence and its token.
	Call(function string) (sql string, args []string)
	// Loss returns nil until the lease is known to be over.
	Loss() error
	// BelongsTo reports whether the lease is from the database of this *fencegate.Client.
	BelongsTo(ctx context.Context, client any) (bool, error)
	// Revive renews the lease, as a restart of Postgres demands, and reports whether it lives.
	Revive(ctx context.Context) (bool, error)
	// Refused ends the lease if the error is a refusal of its token, and returns the error for the program.
	Refused(err error) error
}

type contextKey struct{}

// WithLeases returns a context that has exactly these leases. Without any, it is explicitly unguarded.
func WithLeases(ctx context.Context, leases []Lease) context.Context {
	return context.WithValue(ctx, contextKey{}, leases)
}

// Leases returns the leases of a context, the innermost last, and whether it is explicitly unguarded.
func Leases(ctx context.Context) (leases []Lease, isUnguarded bool) {
	leases, found := ctx.Value(contextKey{}).([]Lease)
	return leases, found && len(leases) == 0
}

// ForEach returns a query that is true if a condition on `fence` and `token` holds for all of these.
func ForEach(condition string, fences, tokens []string) (sql string, args []string) {
	from := "(select $1::text, $2::text)"
	if len(fences) > 1 {
		from = "unnest(string_to_array($1, '/'), string_to_array($2, ' '))"
		condition = "bool_and(" + condition + ")"
	}
	sql = fmt.Sprintf("select (%s)::text from %s held (fence, token)", condition, from)
	return sql, []string{strings.Join(fences, "/"), strings.Join(tokens, " ")}
}
