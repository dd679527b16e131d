package fencegate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"fencegate.invalid/fencegate/internal/service"
)

// Result tells whether a job ran here, or why it was skipped. It is empty if an error prevented the run.
type Result string

const (
	// Ran means that the work ran here. The run has succeeded only if the returned error is nil.
	Ran Result = "ran"
	// AlreadyDone means that a run has succeeded for this time, or in this period.
	AlreadyDone Result = "done"
	// Superseded means that a later time has succeeded, and no success is stored for this time. Use
	// [Backfill] to run it anyway.
	Superseded Result = "superseded"
	// RunningElsewhere means that another caller has the lock. Its run may still fail. If it does not run the
	// time of [Client.OnceFor], the skip is logged as a warning.
	RunningElsewhere Result = "running"
	// LastRunFailed means that the run of [Client.OncePer] that started in this period did not succeed.
	LastRunFailed Result = "failed"
	// Skipped means that the lookup of the reason has failed.
	Skipped Result = "skipped"
)

// OnceFor runs the work under the lock, unless a run for this scheduled time or a later one has succeeded. If
// a run fails, the next call for that time runs the job again. If the job is running elsewhere, it is
// skipped, unless you pass [WaitForRun]. If ctx already holds the lock, the error is [ErrLockHeld].
//
// The scheduled time is a [time.Time], an int or int64 of seconds since 1970, or a string such as
// "2026-12-26" or "2026-12-26 03:00+01". It only identifies the run: OnceFor does not wait for that time.
//
// After a run, the error is nil only if the database confirms its success. If the client cannot find out, the
// error is [ErrOutcomeUnknown]. If ctx ends during the run, the run fails even if the work returns nil,
// unless [Lease.Complete] has stored its success. OnceFor retries an unreachable database for 30 seconds
// before the run, and again after it.
func (c *Client) OnceFor(
	ctx context.Context, name string, scheduled any, work Work, options ...Option,
) (Result, error) {
	return c.runJob(ctx, name, work, options, func(s *settings) error {
		switch value := scheduled.(type) {
		case time.Time:
			text := value.UTC().Format(time.RFC3339Nano)
			s.ScheduledFor = &text
			return require(!value.IsZero(), "the scheduled time is the zero time.Time")
		case string, int, int64:
			text := fmt.Sprint(value)
			if _, isText := value.(string); !isText && len(text) >= 10 {
				// Without the sign, some seconds of 2034 would look like a date and an hour.
				text = "@" + text
			}
			s.ScheduledFor = &text
			return nil
		}
		return fmt.Errorf("fencegate: the scheduled time must be a time.Time, text or seconds, not %T", scheduled)
	})
}

// OncePer runs the work under the lock, at most once in each period across all clients.
//
// The job is skipped if the lock is held, or if a run has started within the last period, even one that
// failed. OncePer never waits for another holder. It retries an unreachable database for 30 seconds, or for
// the period if that is shorter.
//
// It returns the same errors as [Client.OnceFor], but only logs a warning if it cannot find out whether the
// run has succeeded.
func (c *Client) OncePer(
	ctx context.Context, name string, period time.Duration, work Work, options ...Option,
) (Result, error) {
	return c.runJob(ctx, name, work, options, func(s *settings) error {
		s.Once = period
		return require(period >= time.Microsecond, "the period has to be above zero, not %v", period)
	})
}

func (c *Client) runJob(
	ctx context.Context, name string, work Work, options []Option, schedule Option,
) (Result, error) {
	settings, err := newSettings([]string{name}, append([]Option{schedule}, options...))
	if err := errors.Join(err, require(settings.Limit == 0, "a job cannot have a limit")); err != nil {
		return "", err
	}
	held, skip, err := c.service.AcquireJob(ctx, settings)
	if err != nil {
		return "", err
	} else if held == nil {
		return c.reportSkip(ctx, name, skip), nil
	}
	return Ran, c.runAndEnd(ctx, held, work, func(problem error) error {
		if problem != nil && ctx.Err() != nil {
			problem = fmt.Errorf("%w: %w", problem, ctx.Err())
		}
		return c.service.EndRun(ctx, held, settings, cmp.Or(problem, ctx.Err()))
	})
}

func (c *Client) reportSkip(ctx context.Context, name string, skip service.Skip) Result {
	result, level := cmp.Or(Result(skip.Reason), Skipped), slog.LevelWarn
	if result == AlreadyDone || result == RunningElsewhere && !skip.IsBlocked {
		level = slog.LevelInfo
	}
	c.logger().Log(ctx, level, "job skipped", "lock", name, "reason", skip.Detail)
	return result
}
