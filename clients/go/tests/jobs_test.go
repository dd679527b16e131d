package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
)

func TestHistoryShowsASuccessOnlyForWorkThatWasDone(t *testing.T) {
	type ending func(ctx context.Context, f *fixture, cancel func()) error
	for name, end := range map[string]ending{
		"return": func(context.Context, *fixture, func()) error { return nil },
		"cancellation": func(_ context.Context, _ *fixture, cancel func()) error {
			cancel()
			return nil
		},
		"Close": func(_ context.Context, f *fixture, _ func()) error { return f.locks.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			f := parallel(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			work := func(ctx context.Context) error { return end(ctx, f, cancel) }
			result, err := f.locks.OncePer(ctx, f.name, time.Hour, work)
			equal(t, result, fencegate.Ran)
			equal(t, err == nil, name == "return")
			equal(t, f.lastOutcome(), map[bool]string{true: "released", false: "failed"}[name == "return"])
		})
	}
}

func TestLeadCampaignsAgainAfterAGuardedConnectionBroke(t *testing.T) {
	f, n, runs := parallel(t), &network{}, 0
	f.db = sql.OpenDB(f.locks.Guard(n.pgx(directURL)))
	expect(t, f.locks.Lead(t.Context(), f.name, func(ctx context.Context) error {
		runs++
		n.setDown(runs == 1)
		return f.write(ctx)
	}), nil)
	equal(t, runs, 2)
}

func TestLeadReturnsTheLossOfAnInnerLock(t *testing.T) {
	f, runs := parallel(t), 0
	expect(t, f.locks.Lead(t.Context(), f.name+"-leader", func(ctx context.Context) error {
		runs++
		equal(t, runs, 1)
		return f.locks.Do(ctx, f.name, func(ctx context.Context) error {
			f.lose()
			return f.write(ctx)
		})
	}), fencegate.ErrLeaseLost)
}

func TestDeadlineOfAWaitNamesTheHolder(t *testing.T) {
	f := parallel(t)
	must(admin.Exec("select fencegate.acquire($1, '1 hour', label => 'nightly')", f.name))
	// Under load, the query for the holder may exceed its own time limit.
	eventually(t, "an error with the holder", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		err := f.locks.Do(ctx, f.name, nothing)
		expect(t, err, context.DeadlineExceeded)
		return errors.Is(err, fencegate.ErrLockHeld) && strings.Contains(fmt.Sprint(err), "nightly")
	})
}

func TestSemaphoreDoesNotWaitForItself(t *testing.T) {
	f, depth := parallel(t), 0
	ctx, cancel := context.WithTimeout(t.Context(), conditionTimeout)
	defer cancel()
	var nest fencegate.Work
	nest = func(ctx context.Context) error {
		depth++
		return f.locks.Do(ctx, f.name, nest, fencegate.Limit(2))
	}
	expect(t, nest(ctx), fencegate.ErrLockHeld)
	expect(t, ctx.Err(), nil)
	equal(t, depth, 3)
}

func TestLeadOutlastsARejectedLoginOfItsPoolOnlyIfThatHasWorked(t *testing.T) {
	f, terms := parallel(t), 0
	must(admin.Exec(f.sql("create role @ superuser")))
	f.db = sql.OpenDB(f.locks.Guard(pgxConnector(directURL + "&user=" + f.name)))
	f.db.SetMaxIdleConns(0)
	ctx, cancel := context.WithTimeout(t.Context(), conditionTimeout)
	defer cancel()
	equal(t, strings.Contains(fmt.Sprint(f.locks.Lead(ctx, f.name, f.write)), "28000"), true)
	expect(t, f.locks.Lead(ctx, f.name, func(ctx context.Context) error {
		must(admin.Exec(f.sql("alter role @ login")))
		if terms++; terms == 1 {
			expect(t, f.write(ctx), nil)
			must(admin.Exec(f.sql("alter role @ nologin")))
		}
		return f.write(ctx)
	}), nil)
	equal(t, terms, 2)
}
