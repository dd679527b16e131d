package fencegate

import (
	"context"
	"errors"
	"time"
)

// leaderPause keeps a leader whose work fails at once from flooding the database.
const leaderPause = 500 * time.Millisecond

// Once runs the work unless a client has begun to within the period, and reports whether it ran here. It
// never waits. A run that fails has used its period. Choose a period shorter than the time between two runs.
func (c *Client) Once(
	ctx context.Context, name string, period time.Duration, work Work, options ...Option,
) (ran bool, err error) {
	settings, err := newSettings([]string{name}, options)
	if err := errors.Join(err,
		require(period >= time.Microsecond, "the period has to be above zero, not %v", period),
		require(settings.limit == 0, "Once takes no limit"),
	); err != nil {
		return false, err
	}
	settings.once, settings.wait = period, 0
	err = c.do(ctx, settings, func(ctx context.Context) error {
		ran = true
		return work(ctx)
	})
	if !ran && errors.Is(err, ErrLockHeld) {
		return false, nil
	}
	return ran, err
}

// Lead runs the work whenever this process has the lock. After a loss or a broken connection it waits for the
// work to return, and stands again. It returns when ctx ends, or when the work does with the lock still held.
func (c *Client) Lead(ctx context.Context, name string, work Work, options ...Option) error {
	settings, err := newSettings([]string{name}, options)
	if err != nil {
		return err
	}
	for {
		err := c.do(ctx, settings, work)
		if !errors.Is(err, ErrLeaseLost) && !isOutage(err) {
			return err
		} else if c.open.Err() != nil {
			return ErrClosed
		}
		c.logger().Warn("standing again for leader", "lock", name, "error", err)
		if sleep(ctx, leaderPause, nil); ctx.Err() != nil {
			return ctx.Err()
		}
	}
}
