package service

import (
	"context"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"fencegate.invalid/fencegate/internal/lease"
)

// Forever as a Wait or a MaxHold means no limit.
const Forever = time.Duration(math.MaxInt64)

// Request says which locks a caller wants, and on what terms.
type Request struct {
	Fences             []string
	TTL, Wait, MaxHold time.Duration
	// Once reserves the fence for this time, unless it is zero.
	Once time.Duration
	// ScheduledFor is the time of a job as text, which the database parses, or nil.
	ScheduledFor *string
	// Backfill runs that time even if a later one has succeeded.
	Backfill bool
	// ExactlyOnce lets the run for that time succeed only by a committed Complete.
	ExactlyOnce bool
	// WaitForRun is how long that time waits for a run elsewhere. Jobs ignore Wait.
	WaitForRun time.Duration
	// Limit is the number of slots of a semaphore, or zero.
	Limit int
	Label string
}

// wants reports whether the fence is one of the locks, or one of the slots.
func (r *Request) wants(fence string) bool {
	if r.Limit == 0 {
		return slices.Contains(r.Fences, fence)
	}
	digits, isSlot := strings.CutPrefix(fence, r.Fences[0]+".slot-")
	slot, err := strconv.Atoi(digits)
	return isSlot && err == nil && 1 <= slot && slot <= r.Limit
}

// outageLimit is how long a job waits for the database, before its work and again after it.
func (r *Request) outageLimit() time.Duration {
	if r.Once > 0 {
		return min(longestOutage, r.Once)
	}
	return longestOutage
}

func (r *Request) limitWait(ctx context.Context) (context.Context, context.CancelFunc) {
	if r.Wait == Forever {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, r.Wait)
}

func (r *Request) limitHold(l *lease.Lease) {
	if r.MaxHold != Forever {
		timer := time.AfterFunc(r.MaxHold, func() { l.Lose("was held for longer than MaxHold") })
		l.AfterEnd(func() { timer.Stop() })
	}
}
