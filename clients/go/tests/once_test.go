package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

const day = "2026-12-01"

func TestEachTypeNamesTheSameScheduledTime(t *testing.T) {
	f := parallel(t)
	midnight := time.Date(2026, 12, 1, 1, 0, 0, 1, time.FixedZone("CET", 3600))
	for i, scheduled := range []any{midnight, midnight.Unix(), int(midnight.Unix()), "2026-12"} {
		name := fmt.Sprint(f.name, i)
		equal(t, must(f.locks.OnceFor(t.Context(), name, scheduled, nothing)), fencegate.Ran)
		equal(t, must(f.locks.OnceFor(t.Context(), name, day, nothing)), fencegate.AlreadyDone)
		later := midnight.Add(time.Microsecond)
		equal(t, must(f.locks.OnceFor(t.Context(), name, later, nothing)), fencegate.Ran)
	}
}

func TestBadScheduledTimeIsRefusedWithItsCause(t *testing.T) {
	t.Parallel()
	for _, connector := range []driver.Connector{pgxConnector(directURL), pqConnector(directURL)} {
		f := newFixture(t, connector)
		for scheduled, want := range map[any]string{
			"":                     "it is empty",
			"2026-12-01 03:00":     "Write 2026-12-26",
			time.Now().UnixMilli(): "milliseconds",
			time.Time{}:            "the zero time",
			time.Hour:              "not time.Duration",
		} {
			result, err := f.locks.OnceFor(t.Context(), f.name, scheduled, nothing)
			if result != "" || !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("%v: got %q and the error %v, want %q", scheduled, result, err, want)
			}
		}
	}
}

func TestWaitForPostgresEndsWithThePeriodOrTheContext(t *testing.T) {
	t.Parallel()
	f := newFixture(t, (&network{isDown: true}).pgx(directURL))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	expect(t, only(f.locks.OncePer(ctx, f.name, time.Millisecond, nothing)), fencegate.ErrNoAnswer)
	time.AfterFunc(100*time.Millisecond, cancel)
	expect(t, only(f.locks.OnceFor(ctx, f.name, day, nothing)), context.Canceled)
}

func TestSkipAfterAFailedRunIsAWarning(t *testing.T) {
	f, log := parallel(t), &strings.Builder{}
	f.locks.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	fail := func(context.Context) error { return io.EOF }
	expect(t, only(f.locks.OncePer(t.Context(), f.name, time.Hour, fail)), io.EOF)
	equal(t, must(f.locks.OncePer(t.Context(), f.name, time.Hour, nothing)), fencegate.LastRunFailed)
	equal(t, strings.Contains(log.String(), f.sql("the last run of @ failed")), true)
}

func TestSkipIsAWarningUnlessTheHolderRunsThatTime(t *testing.T) {
	f, log := parallel(t), &strings.Builder{}
	f.locks.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	must(admin.Exec("select fencegate.acquire_once_for($1, '2026-12-26Z', '1 hour')", f.name))
	equal(t, must(f.locks.OnceFor(t.Context(), f.name, "2026-12-26", nothing)), fencegate.RunningElsewhere)
	equal(t, log.String(), "")
	equal(t, must(f.locks.OnceFor(t.Context(), f.name, "2026-12-27", nothing)), fencegate.RunningElsewhere)
	equal(t, strings.Contains(log.String(), "still due"), true)
}

func TestSupersededTimeIsAWarning(t *testing.T) {
	f, log := parallel(t), &strings.Builder{}
	f.locks.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	must(f.locks.OnceFor(t.Context(), f.name, "2026-12-02", nothing))
	equal(t, must(f.locks.OnceFor(t.Context(), f.name, day, nothing)), fencegate.Superseded)
	equal(t, strings.Contains(log.String(), "backfill"), true)
}

func TestContextEndsTheWaitForARunElsewhere(t *testing.T) {
	f, wait := parallel(t), fencegate.WaitForRun(time.Hour)
	must(admin.Exec("select fencegate.acquire($1, '1 hour')", f.name))
	_, err := f.locks.OncePer(t.Context(), f.name, time.Hour, nothing, wait)
	equal(t, strings.Contains(fmt.Sprint(err), "WaitForRun can only be used with OnceFor"), true)
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	expect(t, only(f.locks.OnceFor(ctx, f.name, day, nothing, wait)), context.DeadlineExceeded)
}

func TestJobsIgnoreTheWaitOfALock(t *testing.T) {
	f, wait := parallel(t), fencegate.Wait(time.Second)
	must(admin.Exec("select fencegate.acquire($1, '1 hour')", f.name))
	equal(t, must(f.locks.OnceFor(t.Context(), f.name, day, nothing, wait)), fencegate.RunningElsewhere)
	equal(t, must(f.locks.OncePer(t.Context(), f.name, time.Hour, nothing, wait)), fencegate.RunningElsewhere)
}

// An open reader delays the release, so the client has to decide before that.
func TestOnlyACommitStoresTheSuccessAfterComplete(t *testing.T) {
	for _, c := range []struct{ retries, leavesReader bool }{{}, {false, true}, {true, false}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			f := parallel(t)
			_, err := f.locks.OnceFor(t.Context(), f.name, day, func(ctx context.Context) error {
				tx := must(f.db.BeginTx(ctx, nil))
				expect(t, errors.Join(fencegate.FromContext(ctx).Complete(ctx, tx), tx.Rollback()), nil)
				if c.retries {
					tx = must(f.db.BeginTx(ctx, nil))
					expect(t, errors.Join(fencegate.FromContext(ctx).Complete(ctx, tx), tx.Commit()), nil)
				}
				if c.leavesReader {
					reader := must(f.db.BeginTx(context.WithoutCancel(ctx), nil))
					t.Cleanup(func() { _ = reader.Rollback() })
					must(reader.Exec("select 1"))
				}
				return nil
			})
			expect(t, err, map[bool]error{false: fencegate.ErrUncommitted}[c.retries])
			equal(t, ask[bool]("select fencegate.done_for($1) is not null", f.name), c.retries)
		})
	}
}

func TestCompleteSharesTheFateOfATransactionOfPgx(t *testing.T) {
	f := parallel(t)
	config := must(pgxpool.ParseConfig(directURL + "&default_query_exec_mode=simple_protocol"))
	config.AfterConnect = registerOwnCodecs
	raw := must(pgxpool.NewWithConfig(t.Context(), config))
	defer raw.Close()
	for _, ending := range []error{io.EOF, nil} {
		result, err := f.locks.OnceFor(t.Context(), f.name, day, func(ctx context.Context) error {
			expect(t, pgx.BeginFunc(ctx, fencepgx.Guard(f.locks, raw), func(tx pgx.Tx) error {
				must(tx.Exec(ctx, f.sql(insert)))
				return errors.Join(fencepgx.Complete(ctx, fencegate.FromContext(ctx), tx), ending)
			}), ending)
			f.lose()
			return nil
		})
		equal(t, result, fencegate.Ran)
		equal(t, errors.Is(err, fencegate.ErrLeaseLost), ending != nil)
	}
	equal(t, must(f.locks.OnceFor(t.Context(), f.name, day, nothing)), fencegate.AlreadyDone)
	equal(t, f.written(), 1)
}

func TestJobIsSkippedIfTheLookupOfTheReasonFails(t *testing.T) {
	connector := parallel(t).newDatabase()
	locks, db := fencegate.New(connector), sql.OpenDB(connector)
	defer locks.Close()
	defer db.Close()
	expect(t, locks.Migrate(t.Context()), nil)
	must(db.Exec("drop function fencegate.skip_reason"))
	equal(t, must(locks.OncePer(t.Context(), "billing", time.Hour, nothing)), fencegate.Ran)
	equal(t, must(locks.OncePer(t.Context(), "billing", time.Hour, nothing)), fencegate.Skipped)
}
