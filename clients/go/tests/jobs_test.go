package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
)

func TestHistoryShowsASuccessOnlyForWorkThatWasDone(t *testing.T) {
	type ending func(ctx context.Context, f *fixture, cancel func()) error
	for name, end := range map[string]ending{
		"return": func(context.Context, *fixture, func()) error { return nil },
		"error":  func(context.Context, *fixture, func()) error { return io.EOF },
		"cancellation": func(_ context.Context, _ *fixture, cancel func()) error {
			cancel()
			return nil
		},
		"MaxHold": func(ctx context.Context, _ *fixture, _ func()) error {
			_ = untilDone(ctx)
			return nil
		},
		"Close": func(_ context.Context, f *fixture, _ func()) error { return f.locks.Close() },
		"forgotten commit": func(ctx context.Context, f *fixture, _ func()) error {
			return only(must(f.db.BeginTx(ctx, nil)).Exec(f.sql(insert)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := parallel(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			var options []fencegate.Option
			if name == "MaxHold" {
				options = append(options, fencegate.MaxHold(time.Millisecond))
			}
			work := func(ctx context.Context) error { return end(ctx, f, cancel) }
			ran, err := f.locks.Once(ctx, f.name, time.Hour, work, options...)
			equal(t, ran, true)
			equal(t, err == nil, name == "return")
			equal(t, f.lastOutcome(), map[bool]string{true: "released", false: "failed"}[name == "return"])
		})
	}
}

func TestLeadReturnsAnErrorThatIsNotAboutTheDatabase(t *testing.T) {
	f, runs := parallel(t), 0
	expect(t, f.locks.Lead(t.Context(), f.name, func(context.Context) error {
		if runs++; runs > 1 {
			return nil
		}
		return io.ErrUnexpectedEOF
	}), io.ErrUnexpectedEOF)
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

// The lease from before the outage would last for an hour.
func TestLeaderComesBackAfterAnOutageInWhichItsReleaseFailed(t *testing.T) {
	t.Parallel()
	n, runs := &network{}, 0
	f := newFixture(t, n.pgx(directURL))
	f.locks.Logger = slog.New(slog.NewTextHandler(onWrite(func(line string) {
		if strings.Contains(line, "campaigning") && runs == 1 {
			n.setDown(false)
		}
	}), nil))
	ctx, cancel := context.WithTimeout(t.Context(), conditionTimeout)
	defer cancel()
	expect(t, f.locks.Lead(ctx, f.name, func(ctx context.Context) error {
		if runs++; runs == 1 {
			n.setDown(true)
		}
		return f.write(ctx)
	}, fencegate.TTL(time.Hour)), nil)
	equal(t, f.written(), 1)
}

type onWrite func(string)

func (call onWrite) Write(text []byte) (int, error) {
	call(string(text))
	return len(text), nil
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
