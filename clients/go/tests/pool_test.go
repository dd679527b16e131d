package tests

import (
	"context"
	"fmt"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/internal/connection"
)

func TestExtraConnectionIsOptionalAndIsNotKept(t *testing.T) {
	for _, limit := range []int{3, 4} {
		t.Run(fmt.Sprint("limit ", limit), func(t *testing.T) {
			f := parallel(t)
			must(admin.Exec(f.sql(fmt.Sprint("create role @ login connection limit ", limit))))
			connector := &countingConnector{Connector: pgxConnector(directURL + "&user=" + f.name)}
			pool := connection.NewPool(connector, 3)
			defer pool.Close()
			lock := f.sql("select pg_advisory_xact_lock(hashtext('@'))::text")
			blocker := must(admin.Begin())
			defer blocker.Rollback()
			must(blocker.Exec(lock))

			results := make(chan error, 6)
			for range 5 {
				go func() { results <- only(pool.ForAcquisitions().Query(t.Context(), time.Hour, lock)) }()
			}
			sessions := f.sql("select count(*) = 3 from pg_stat_activity where usename = '@'")
			eventually(t, "three wait", func() bool { return ask[bool](sessions + " and wait_event = 'advisory'") })
			go func() { results <- only(pool.Query(t.Context(), time.Hour, "select 'released'")) }()
			eventually(t, "the release passes them if the role has room", func() bool {
				return connector.count.Load() == 4 && len(results) == limit-3
			})
			eventually(t, "the extra connection is closed", func() bool { return ask[bool](sessions) })
			expect(t, blocker.Rollback(), nil)
			for range cap(results) {
				expect(t, <-results, nil)
			}
			equal(t, connector.count.Load(), 4)
		})
	}
}

func TestRequestsShareTheOnlyConnectionOfARole(t *testing.T) {
	f := parallel(t)
	must(admin.Exec(f.sql("create role @ login connection limit 1 in role pg_read_all_data")))
	locks := fencegate.New(pgxConnector(directURL + "&user=" + f.name))
	defer locks.Close()
	expect(t, locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		results := make(chan error, 16)
		for i := range cap(results) {
			go func() { results <- locks.Do(ctx, fmt.Sprint(f.name, i), context.Cause, fencegate.Wait(0)) }()
		}
		for range cap(results) {
			expect(t, <-results, nil)
		}
		eventually(t, "the lease is renewed", func() bool {
			return ask[bool]("select expires_at > granted_at + '10 s' from fencegate.fences where name = $1", f.name)
		})
		return nil
	}, fencegate.TTL(9*time.Second)), nil)
}
