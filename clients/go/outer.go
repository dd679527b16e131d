package fencegate

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"fencegate.invalid/fencegate/internal/guard"
)

const (
	// leasesVariable has the leases of each `fencegate run` around this process: fence/token/fence/token.
	leasesVariable = "FENCEGATE_LEASES"
	// outerRenewalTimeout is how long a job waits for `fencegate run` to renew after a restart of Postgres.
	outerRenewalTimeout = 3 * time.Second
)

// outerLease returns the wanted lease if `fencegate run` holds it for this process, which would otherwise
// wait forever. It asks the database, because the same name may be a fence in another one.
func (c *Client) outerLease(ctx context.Context, settings *settings) (*Lease, error) {
	for parts := strings.Split(os.Getenv(leasesVariable), "/"); len(parts) >= 2; parts = parts[2:] {
		lease, err := c.adopt(outer, parts[0], parts[1])
		if err != nil || !settings.wants(parts[0]) {
			continue
		}
		switch err := lease.verify(ctx); {
		case guard.SQLState(err) == "ZF001":
		case err != nil && !guard.IsRefusal(err):
			return nil, err
		case len(settings.fences) > 1:
			return nil, fmt.Errorf("%w: `fencegate run` has %q for this process: "+
				"call Do for it, and DoAll for the others inside", ErrLockHeld, parts[0])
		default:
			return lease, nil
		}
	}
	return nil, nil
}

func (s *settings) wants(fence string) bool {
	if s.limit == 0 {
		return slices.Contains(s.fences, fence)
	}
	digits, isSlot := strings.CutPrefix(fence, s.fences[0]+".slot-")
	slot, err := strconv.Atoi(digits)
	return isSlot && err == nil && 1 <= slot && slot <= s.limit
}

// runUnderOuter has the goroutines of the job take turns, because they all share one lease.
func (c *Client) runUnderOuter(ctx context.Context, lease *Lease, settings *settings, work Work) error {
	waiting, cancel := settings.limitWait(ctx)
	defer cancel()
	leave := c.queues.awaitTurn(waiting, lease.Name())
	if leave == nil {
		if err := ctx.Err(); err != nil {
			return err
		}
		return fmt.Errorf("%w: another goroutine has %q", ErrLockHeld, lease.Name())
	}
	defer leave()
	lease.limitHold(settings.maxHold)
	return lease.run(ctx, work)
}

func (l *Lease) awaitOuterRenewal(ctx context.Context) bool {
	for start := time.Now(); ; sleep(ctx, 100*time.Millisecond, nil) {
		if err := l.verify(ctx); guard.SQLState(err) != "ZF002" || time.Since(start) > outerRenewalTimeout {
			return err == nil
		}
	}
}
