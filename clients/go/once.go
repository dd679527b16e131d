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
	// Ran means that the work ran here. The error beside it tells whether it succeeded.
	Ran Result = "ran"
	// AlreadyDone means that a run has succeeded: in the period, or for this very time.
	AlreadyDone Result = "done"
	// Superseded means that a run for a later time has succeeded, and none for this time is known to have.
	// [Backfill] catches up on it.
	Superseded Result = "superseded"
	// RunningElsewhere means that another caller has the lock. Its run may still fail.
	RunningElsewhere Result = "running"
	// LastRunFailed means that the run that has used the period of [Client.OncePer] did not succeed.
	LastRunFailed Result = "failed"
	// Skipped means that the database gave no reason, for example because its schema is older.
	Skipped Result = "skipped"
)

// OnceFor runs the work unless the lock is held, or a run for this scheduled time or a later one has
// succeeded. So a run that failed can be repeated. The time is a [time.Time], an int or int64 of seconds
// since 1970, or a text such as "2026-12-26" or "2026-12-26 03:00+01". It is never compared with a clock.
//
// OnceFor waits up to 30 seconds for a database that is out of reach, and for a run elsewhere only with
// [WaitForRun]. A run during which ctx ends has failed, even if the work returns nil, unless [Lease.Complete]
// has stored its success. If ctx already has the lock, the error is [ErrLockHeld].
//
// After a run, the error is nil only if the database confirms its success. Without a verdict, the error is
// [ErrOutcomeUnknown].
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

// OncePer runs the work unless a client has begun to within the period. A run that fails has used its period.
// It fails as [Client.OnceFor] does, but only logs a warning if it gets no verdict.
// It never waits for a holder, and for the database at most for the period.
func (c *Client) OncePer(
	ctx context.Context, name string, period time.Duration, work Work, options ...Option,
) (Result, error) {
	return c.runJob(ctx, name, work, options, func(s *settings) error {
		s.Once = period
		return require(period >= time.Microsecond, "the period has to be above zero, not %v", period)
	})
}

// Once is [Client.OncePer] for a caller that only wants to know whether the work ran here.
func (c *Client) Once(
	ctx context.Context, name string, period time.Duration, work Work, options ...Option,
) (ran bool, err error) {
	result, err := c.OncePer(ctx, name, period, work, options...)
	return result == Ran, err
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
	if result == AlreadyDone || result == RunningElsewhere {
		level = slog.LevelInfo
	}
	c.logger().Log(ctx, level, "job skipped", "lock", name, "reason", skip.Detail)
	return result
}
