package service

import (
	"context"
	"fmt"
	"strconv"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

const (
	// The last column says whether the fence has had a holder. Even a new fence can have a number above zero.
	selectState = `select number::text, server_run, generation::text,
		exists (select from fencegate.fences where name = $1::text)::text
		from fencegate.fence_state($1::text)`
	takeFence = `select fencegate.take($1, number => nullif($2::text::bigint, 0), over => $3::text::bigint,
		server_run => $4, generation => $5::text::uuid, label => $6, nonce => $7::text::uuid)`
)

// externalGrant is behind the lease for a lock that the caller holds in another service.
type externalGrant struct {
	*releaser
	confirm func(context.Context) (int64, error)
}

// Take returns the lease for an external lock, and ends that of its former holder.
func (s *Service) Take(
	ctx context.Context, name string, confirm func(context.Context) (int64, error),
) (*lease.Lease, error) {
	grant := externalGrant{s.releaser, confirm}
	return s.obtain(ctx, func(ctx context.Context) (*lease.Lease, error) { return grant.take(ctx, name) })
}

func (g externalGrant) take(ctx context.Context, name string) (*lease.Lease, error) {
	for pool := g.service.acquisitions; ; {
		// The state comes first. If a successor takes the fence after the confirmation, it no longer matches.
		state, err := pool.Query(ctx, connection.RequestTimeout, selectState, name)
		if err != nil {
			return nil, err
		}
		number, err := g.confirmInTime(ctx)
		if err != nil {
			return nil, fmt.Errorf("%w: the lock %q was not confirmed: %w", lease.ErrLost, name, err)
		}
		// Redis' scripts and row counts return 1 for a held lock, and 0 for a lost one. That 0 would confirm
		// the lock, so reject the 1 of a healthy run. A rising number is 1 only for the first holder.
		if number == 1 && state[3] == "true" {
			return nil, fmt.Errorf("fencegate: confirm returned the number 1 for the lock %q, which has had "+
				"a holder: return 0 if the lock has no rising number, and an error if it is lost", name)
		}
		row, err := pool.Query(context.WithoutCancel(ctx), connection.RequestTimeout, takeFence,
			name, strconv.FormatInt(number, 10), state[0], state[1], state[2], DefaultLabel(), newNonce())
		if err != nil {
			return nil, err
		} else if row[0] != "" {
			granted := lease.New(lease.Tokens{{Fence: name, Text: row[0]}}, g.service, g)
			g.add(granted)
			g.service.takeovers.watch(granted)
			return granted, nil
		}
	}
}

// confirmInTime does not wait longer for a function that ignores its context.
func (g externalGrant) confirmInTime(ctx context.Context) (int64, error) {
	number, _, err := connection.Within(ctx, connection.RequestTimeout, g.confirm, func(int64) {})
	return number, err
}

func (g externalGrant) Check(ctx context.Context, l *lease.Lease) error {
	return g.service.check(ctx, l)
}

// Revive asks Postgres first. A former holder has often lost its lock because its service is out of reach.
func (g externalGrant) Revive(ctx context.Context, l *lease.Lease) (bool, error) {
	if err := g.service.verify(ctx, l); lease.IsFinalRefusal(err) {
		return false, nil
	} else if !lease.IsRefusal(err) {
		return err == nil, err
	}
	if _, err := g.confirmInTime(ctx); err != nil {
		return false, ctx.Err()
	}
	return g.service.call(ctx, "renew", l)
}
