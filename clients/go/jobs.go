package fencegate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"fencegate.invalid/fencegate/internal/lease"
	"fencegate.invalid/fencegate/internal/service"
)

// leaderPause keeps a leader whose work fails at once from flooding the database.
const leaderPause = 500 * time.Millisecond

// errOtherLeaseLost stands in for the loss of an inner lock, which is an error of the leader's work.
var errOtherLeaseLost = errors.New("fencegate: the leader's work has lost another lock")

// Lead is leader election: it waits for the lock, and runs the work as the leader.
//
// If the lock is lost, the work's context is cancelled, and the work must return. Lead then waits for the
// lock again, and restarts the work. It also does so if an outage of the database makes the work fail.
//
// If the work returns for another reason, Lead releases the lock and returns the work's error. To resign,
// cancel ctx.
func (c *Client) Lead(ctx context.Context, name string, work Work, options ...Option) error {
	settings, err := newSettings([]string{name}, options)
	if err != nil {
		return err
	}
	for {
		held, err := c.service.Acquire(ctx, settings)
		campaignsAgain := lease.IsOutage(err) || errors.Is(err, ErrLeaseLost)
		if err == nil {
			campaignsAgain, err = c.runTerm(ctx, held, work)
		}
		if !campaignsAgain {
			return err
		} else if c.service.IsClosed() {
			return ErrClosed
		}
		c.logger().Warn("campaigning again for leader", "lock", name, "error", err)
		if service.Sleep(ctx, leaderPause, nil); ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// runTerm is run for a leader, and also tells whether the loss of its lease or an outage has ended the term.
func (c *Client) runTerm(ctx context.Context, held *lease.Lease, work Work) (wasCutShort bool, _ error) {
	var workErr error
	hasFailedInOutage := false
	err := c.run(ctx, held, func(leased context.Context) error {
		if workErr = work(leased); workErr == nil || ctx.Err() != nil {
			return nil // A leader that was shut down has not failed.
		}
		hasFailedInOutage = c.service.HasOutage(leased)
		if errors.Is(workErr, ErrLeaseLost) && held.Err() == nil {
			return errOtherLeaseLost
		}
		return workErr
	})
	isLost := errors.Is(err, ErrLeaseLost)
	if err == nil || err == errOtherLeaseLost {
		err = workErr
	}
	// Unless the client has seen a connection fail, the error is about a file or another server.
	isDisconnection := (lease.IsOutage(err) || lease.IsRejectedLogin(err)) && held.LastOutage() != nil
	return isLost || hasFailedInOutage || isDisconnection, err
}

// run runs the work, and releases the lease. The work has succeeded if it returned nil, its lease was
// unbroken, and it left no writes uncommitted.
func (c *Client) run(ctx context.Context, held *lease.Lease, work Work) error {
	return c.runAndEnd(ctx, held, work, func(problem error) error {
		if problem != nil {
			return cmp.Or(problem, held.Release(lease.Failed))
		}
		return held.Release(lease.Succeeded)
	})
}

// runAndEnd releases the lease after an error or a panic of the work. Otherwise it leaves that to `end`, and
// passes it the loss of the lease or the error for uncommitted writes, if there is one.
func (c *Client) runAndEnd(
	ctx context.Context, held *lease.Lease, work Work, end func(problem error) error,
) (err error) {
	ctx, cancel := context.WithCancelCause(held.AddTo(ctx))
	stop := held.AfterEnd(func() { cancel(held.Err()) })
	hasReturnedNil := false
	defer func() {
		stop()
		problem := held.Finish()
		if problem == nil && hasReturnedNil {
			problem = c.service.RequireCommitted(held)
		}
		// After RequireCommitted and before the release: database/sql now rolls back what is still open.
		cancel(held.Err())
		if hasReturnedNil {
			err = end(problem)
			return
		}
		problem = cmp.Or(problem, held.Release(lease.Failed))
		if problem != nil && !errors.Is(err, ErrLeaseLost) {
			// The loss alone would say that the work's last transaction has changed nothing.
			if lease.IsUnanswered(err) && !errors.Is(err, ErrOutcomeUnknown) {
				err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
			}
			err = fmt.Errorf("%w: %w", problem, err)
		}
	}()
	err = work(ctx)
	hasReturnedNil = err == nil
	return err
}
