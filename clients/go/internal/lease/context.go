package lease

import (
	"context"
	"slices"
)

type contextKey struct{}

// FromContext returns the leases of a context, the innermost last.
func FromContext(ctx context.Context) []*Lease {
	leases, _ := ctx.Value(contextKey{}).([]*Lease)
	return leases
}

// AddTo returns a context that has this lease, too. It leaves out released leases, because a goroutine that
// was started under one lock may later acquire its own.
func (l *Lease) AddTo(ctx context.Context) context.Context {
	leases := slices.DeleteFunc(slices.Clone(FromContext(ctx)), func(inherited *Lease) bool {
		return inherited.State() == Released
	})
	return context.WithValue(ctx, contextKey{}, append(leases, l))
}

// Unguarded returns a context that explicitly has no leases.
func Unguarded(ctx context.Context) context.Context {
	return context.WithValue(ctx, contextKey{}, []*Lease{})
}

// IsUnguarded reports whether the context explicitly has no leases.
func IsUnguarded(ctx context.Context) bool {
	leases, found := ctx.Value(contextKey{}).([]*Lease)
	return found && len(leases) == 0
}
