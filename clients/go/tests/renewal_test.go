package tests

import (
	"context"
	"fmt"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
)

// One renewal after the other would take four times the TTL.
func TestManyLeasesOutlastSlowRenewals(t *testing.T) {
	const leases, ttl = 200, 10 * time.Second
	t.Parallel()
	n := &network{}
	f := newFixture(t, n.pgx(directURL))
	results, finish := make(chan error, leases), make(chan struct{})
	hold := func(context.Context) error {
		<-finish
		return nil
	}
	for i := range leases {
		go func() { results <- f.locks.Do(t.Context(), fmt.Sprint(f.name, i), hold, fencegate.TTL(ttl)) }()
	}
	awaitExpiriesAfter := func(limit time.Time) {
		const count = "select count(*) from fencegate.fences where name ^@ $1 and expires_at > $2"
		eventually(t, "all leases", func() bool {
			time.Sleep(slowRoundTrip)
			return ask[int](count, f.name, limit) == leases
		})
	}
	awaitExpiriesAfter(time.Now())
	n.isSlow.Store(true)
	awaitExpiriesAfter(time.Now().Add(ttl + ttl/2))
	n.isSlow.Store(false)
	close(finish)
	for range leases {
		expect(t, <-results, nil)
	}
}
