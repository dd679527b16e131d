package service

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

const (
	// releasePause is the time between two tries of a release in the background.
	releasePause = 200 * time.Millisecond
	// maxReadingTime is how long a transaction that has only read puts off the release.
	maxReadingTime = 30 * time.Second
	// releaseBatchSize is how many fences one request releases. Each takes up to two entries of the server's
	// lock table.
	releaseBatchSize = 100
	// objectInUse is the SQLSTATE of a release that has found an open transaction under the token.
	objectInUse = "55006"

	// wasReleased tells whether a request whose response was lost has released the lock: there is no newer
	// token, and the history has no other ending, such as the failure of a lease that a failover has broken.
	wasReleased = `(fencegate.fence_state(fence)).number = split_part(token, '-', 1)::bigint and not exists (
		select from fencegate.history h
		 where h.fence = held.fence and h.number = split_part(token, '-', 1)::bigint
		   and h.outcome <> 'released' and not (h.outcome = 'failed' and %t))`
)

// The release of a scheduled run must state a success, too.
var outcomeArguments = map[lease.Outcome]string{
	lease.Succeeded: ", failed => false",
	lease.Failed:    ", failed => true",
	lease.Unused:    ", unused => true",
}

// releaser releases the leases of this process. It repeats a release in the background after an outage, or
// after a transaction that has only read. Otherwise the next holder would wait for the whole TTL.
type releaser struct {
	service *Service

	mu sync.Mutex
	// Each lease until its first release has returned. The work and Close may both release it.
	granted map[*lease.Lease]*sync.Once
	// The goroutine runs while this has entries.
	pending map[*lease.Lease]pendingRelease
}

type pendingRelease struct {
	outcome lease.Outcome
	// Until then, the release waits for the lease's open transactions.
	waitUntil time.Time
}

func newReleaser(service *Service) *releaser {
	return &releaser{
		service: service,
		granted: map[*lease.Lease]*sync.Once{},
		pending: map[*lease.Lease]pendingRelease{},
	}
}

func (r *releaser) add(l *lease.Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.granted[l] = &sync.Once{}
}

func (r *releaser) forget(l *lease.Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.granted, l)
}

// Release implements part of lease.Grant. Only the first call for a lease sends a request.
func (r *releaser) Release(l *lease.Lease, outcome lease.Outcome) (err error) {
	r.mu.Lock()
	once := r.granted[l]
	r.mu.Unlock()
	if once != nil {
		once.Do(func() {
			err = r.release(l, outcome)
			r.forget(l)
		})
	}
	return err
}

func (r *releaser) release(l *lease.Lease, outcome lease.Outcome) error {
	r.service.renewer.remove(l)
	// After a success, RequireCommitted has found that open transactions have only read.
	hasReaders := outcome == lease.Succeeded && len(l.OpenTransactions()) > 0
	var leftOpen error
	err := r.sendTwice(l, outcome, false)
	if lease.SQLState(err) == objectInUse {
		if hasReaders {
			r.putOff(l, pendingRelease{outcome, time.Now().Add(maxReadingTime)})
			return nil
		}
		leftOpen, outcome = uncommitted(l), lease.Failed
		err = r.sendTwice(l, outcome, true)
	}
	if lease.IsOutage(err) && !r.service.IsClosed() {
		r.service.logger().Warn("release failed: it will be repeated", "lock", l.Name(), "error", err)
		r.putOff(l, pendingRelease{outcome: outcome})
		err = nil
	}
	if leftOpen != nil {
		return errors.Join(leftOpen, err)
	}
	return err
}

func (r *releaser) sendTwice(l *lease.Lease, outcome lease.Outcome, endWriters bool) error {
	call := releaseCall(outcome, endWriters)
	err := r.send(context.Background(), l, call)
	if !lease.IsOutage(err) {
		return err
	}
	if err = r.send(context.Background(), l, call); errors.Is(err, lease.ErrLost) {
		err = r.send(context.Background(), l, fmt.Sprintf(wasReleased, outcome == lease.Failed))
	}
	return err
}

func releaseCall(outcome lease.Outcome, endWriters bool) string {
	return fmt.Sprintf("fencegate.release(fence, token, %t%s)", endWriters, outcomeArguments[outcome])
}

func (r *releaser) send(ctx context.Context, l *lease.Lease, condition string) error {
	wasHeld := true
	for batch := range slices.Chunk(l.Tokens(), releaseBatchSize) {
		sql, args := batch.Query(condition)
		row, err := r.service.pool.QueryOnce(ctx, connection.RequestTimeout, sql, args...)
		l.Observe(err)
		if err != nil {
			return fmt.Errorf("fencegate: releasing the lock %q: %w", l.Name(), err)
		}
		wasHeld = wasHeld && row[0] == "true"
	}
	if !wasHeld {
		return fmt.Errorf("%w: the lock %q was taken away before its release, or Postgres has failed over",
			lease.ErrLost, l.Name())
	}
	return nil
}

func (r *releaser) putOff(l *lease.Lease, release pendingRelease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.pending) == 0 {
		r.service.inBackground(r.repeat)
	}
	r.pending[l] = release
}

func (r *releaser) repeat() {
	for open := r.service.open; open.Err() == nil; {
		Sleep(open, releasePause, nil)
		r.mu.Lock()
		pending := maps.Clone(r.pending)
		r.mu.Unlock()
		for l, release := range pending {
			if len(l.OpenTransactions()) > 0 && time.Now().Before(release.waitUntil) {
				continue
			}
			err := r.send(open, l, releaseCall(release.outcome, true))
			if lease.IsOutage(err) || err != nil && open.Err() != nil {
				break
			} else if err != nil && !errors.Is(err, lease.ErrLost) {
				r.service.logger().Warn("release failed", "lock", l.Name(), "error", err)
			}
			if isLast := r.settle(l); isLast {
				return
			}
		}
	}
}

func (r *releaser) settle(l *lease.Lease) (isLast bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.pending, l)
	return len(r.pending) == 0
}

// close releases all leases, and tries each pending release a last time.
func (r *releaser) close() error {
	r.mu.Lock()
	granted := slices.Collect(maps.Keys(r.granted))
	r.mu.Unlock()
	grantedErr := forAll(granted, func(l *lease.Lease) error {
		l.Lose("was released by Close")
		return r.Release(l, lease.Failed)
	})

	r.mu.Lock()
	pending := maps.Clone(r.pending)
	clear(r.pending)
	r.mu.Unlock()
	return errors.Join(grantedErr, forAll(slices.Collect(maps.Keys(pending)), func(l *lease.Lease) error {
		return r.sendTwice(l, pending[l].outcome, true)
	}))
}

// forAll releases concurrently. A lease that was over already is no error.
func forAll(leases []*lease.Lease, release func(*lease.Lease) error) error {
	results := make(chan error)
	for _, l := range leases {
		go func() { results <- release(l) }()
	}
	var errs []error
	for range leases {
		if err := <-results; !errors.Is(err, lease.ErrLost) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}
