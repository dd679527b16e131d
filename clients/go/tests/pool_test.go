package tests

import (
	"context"
	"fmt"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
)

func TestRequestsShareTheOnlyConnectionOfARole(t *testing.T) {
	f := parallel(t)
	must(admin.Exec(f.sql("create role @ login connection limit 1 in role pg_read_all_data, pg_write_all_data")))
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
