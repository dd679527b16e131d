package tests

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"github.com/go-co-op/gocron/v2"
)

// scheduleReports is the recipe of examples/schedulers/README.md.
func scheduleReports(
	s gocron.Scheduler, locks *fencegate.Client, every time.Duration, now func() time.Time,
	report func(ctx context.Context, scheduled time.Time) error,
) (gocron.Job, error) {
	return s.NewJob(gocron.DurationJob(every/4), gocron.NewTask(func(ctx context.Context) {
		latest := now().Truncate(every)
		for tick := latest.Add(-9 * every); !tick.After(latest) && ctx.Err() == nil; tick = tick.Add(every) {
			work := func(ctx context.Context) error { return report(ctx, tick) }
			if _, err := locks.OnceFor(ctx, "report", tick, work, fencegate.Backfill()); err != nil {
				slog.Error("report failed", "time", tick, "error", err)
			}
		}
	}), gocron.WithSingletonMode(gocron.LimitModeReschedule))
}

// This test is not parallel, because the next one uses the same fence, for later times.
func TestGocronCatchesUpAfterAPause(t *testing.T) {
	const every, first = 200 * time.Millisecond, 9
	f, scheduler := newFixture(t, pgxConnector(directURL)), must(gocron.NewScheduler())
	f.locks.Logger = slog.New(slog.DiscardHandler)
	defer scheduler.Shutdown()
	start := time.Now().Add(-time.Hour).Truncate(every)
	var latest atomic.Int64
	now := func() time.Time { return start.Add(time.Duration(latest.Load()) * every) }
	report := func(context.Context, time.Time) error { return nil }
	must(scheduleReports(scheduler, f.locks, every, now, report))
	for _, tick := range []int64{first, first + 5} {
		latest.Store(tick)
		scheduler.Start()
		eventually(t, "each tick has succeeded", func() bool {
			const count = `select count(*) from fencegate.scheduled_runs
				where fence = 'report' and scheduled_for between $1 and $2`
			return ask[int64](count, start, now()) == tick+1
		})
		expect(t, scheduler.StopJobs(), nil)
	}
}

// The first run for each time fails, and every tenth of these ends its instance, which is then replaced.
func TestGocronSucceedsOnceForEachTimeOnThreeInstances(t *testing.T) {
	const every, ticks, instances = 200 * time.Millisecond, 50, 3
	t.Parallel()
	ctx, stop := context.WithTimeout(t.Context(), 3*time.Minute)
	defer stop()
	var mu sync.Mutex
	runs, successes := map[time.Time]int{}, 0

	runInstance := func() {
		ctx, crash := context.WithCancel(ctx)
		defer crash()
		locks, scheduler := fencegate.New(pgxConnector(directURL)), must(gocron.NewScheduler())
		locks.Logger = slog.New(slog.DiscardHandler)
		report := func(_ context.Context, scheduled time.Time) error {
			mu.Lock()
			defer mu.Unlock()
			runs[scheduled]++
			switch {
			case ctx.Err() != nil:
				runs[scheduled]-- // The shutdown may fail this run.
			case runs[scheduled] > 1:
				if successes++; successes == ticks {
					stop()
				}
				return nil
			case len(runs)%10 == 0:
				defer crash()
				return locks.Close()
			}
			return errors.New("this run is meant to fail")
		}
		must(scheduleReports(scheduler, locks, every, time.Now, report))
		scheduler.Start()
		<-ctx.Done()
		_ = errors.Join(scheduler.Shutdown(), locks.Close())
	}
	var group sync.WaitGroup
	for range instances {
		group.Go(func() {
			for ctx.Err() == nil {
				runInstance()
			}
		})
		time.Sleep(every / instances) // They start apart.
	}
	group.Wait()

	mu.Lock()
	defer mu.Unlock()
	equal(t, successes, ticks)
	for scheduled, count := range runs {
		if count > 2 {
			t.Errorf("the run for %v has succeeded %d times", scheduled, count-1)
		}
	}
}
