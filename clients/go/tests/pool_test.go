package tests

import (
	"fmt"
	"testing"
	"time"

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
