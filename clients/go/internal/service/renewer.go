package service

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

const (
	maxBatchLeases = 500
	maxBatchFences = 1000
	// Timers may stop while the machine sleeps, so the renewer reads the clock at least this often.
	maxPause = 250 * time.Millisecond

	renewMany = `select array_to_string(
		fencegate.renew_many(string_to_array($1, '/'), string_to_array($2, '/')), ' ')`
)

// renewalInterval is a third of the TTL, so a lease outlasts a renewal that gets no response.
func renewalInterval(ttl time.Duration) time.Duration { return ttl / 3 }

// renewer renews all leases of a client, in batches. After a failure, it retries every twentieth of the TTL.
// Its goroutine runs while there are leases.
type renewer struct {
	service *Service
	pool    *connection.Pool
	wake    chan struct{}

	mu        sync.Mutex
	renewals  map[*lease.Lease]*renewal
	isRunning bool
}

// renewal is the schedule of one lease. After `add`, only the renewer's goroutine uses it.
type renewal struct {
	lease *lease.Lease
	ttl   time.Duration
	due   time.Time
}

// succeeded notes a grant or a renewal. The TTL counts from when its request was sent.
func (r *renewal) succeeded(sent time.Time) {
	r.lease.Extend(sent.Add(r.ttl))
	r.due = sent.Add(renewalInterval(r.ttl))
}

func newRenewer(service *Service) *renewer {
	return &renewer{
		service:  service,
		pool:     service.pool.ForRenewals(),
		wake:     make(chan struct{}, 1),
		renewals: map[*lease.Lease]*renewal{},
	}
}

func (r *renewer) add(l *lease.Lease, ttl time.Duration, sent time.Time) {
	next := &renewal{lease: l, ttl: ttl}
	next.succeeded(sent)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.renewals[l] = next
	if !r.isRunning {
		r.isRunning = true
		r.service.inBackground(r.run)
	} else if time.Until(next.due) < maxPause {
		signal(r.wake)
	}
}

func (r *renewer) remove(l *lease.Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.renewals, l)
}

func (r *renewer) run() {
	for !r.service.IsClosed() {
		due, pause, timeout := r.plan()
		if timeout == 0 {
			return
		}
		var skipped []*renewal
		for batch := range slices.Chunk(due, maxBatchLeases) {
			skipped = append(skipped, r.renewBatch(batch, timeout)...)
		}
		// A fence whose row is locked may not hold up the next batch.
		for start := time.Now(); len(skipped) > 0 && time.Since(start) < maxPause; skipped = skipped[1:] {
			r.renewOne(skipped[0], timeout)
		}
		Sleep(r.service.open, pause, r.wake)
	}
}

// plan returns the renewals to send now, the most urgent first, or else a pause. The timeout is that of a
// request, or zero if no lease is left.
func (r *renewer) plan() (due []*renewal, pause, timeout time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now, shortest, pause := time.Now(), Forever, maxPause
	for l, next := range r.renewals {
		if l.State() != lease.Held {
			delete(r.renewals, l)
			continue
		}
		shortest, pause = min(shortest, next.ttl), min(pause, next.due.Sub(now))
		if next.due.Sub(now) <= min(next.ttl/25, time.Second) { // Those that are due soon join the batch.
			due = append(due, next)
		}
	}
	if r.isRunning = len(r.renewals) > 0; !r.isRunning {
		return nil, 0, 0
	}
	// A request that hangs has to leave time for another one.
	timeout = min(max(shortest/4, time.Second), connection.RequestTimeout)
	if pause > 0 {
		return nil, pause, timeout
	}
	slices.SortFunc(due, func(a, b *renewal) int { return a.due.Compare(b.due) })
	return due, 0, timeout
}

// renewBatch returns the renewals that need a request of their own: renew_many skips rows that are locked.
func (r *renewer) renewBatch(due []*renewal, timeout time.Duration) (skipped []*renewal) {
	var batch []*renewal
	var tokens lease.Tokens
	for _, next := range due {
		if len(tokens)+len(next.lease.Tokens()) > maxBatchFences {
			skipped = append(skipped, next)
		} else {
			batch, tokens = append(batch, next), append(tokens, next.lease.Tokens()...)
		}
	}
	sent := time.Now()
	row, err := r.pool.QueryOnce(r.service.open, timeout, renewMany, tokens.Lists()...)
	if err != nil {
		r.failed(due, err)
		return nil
	}
	isRenewed := make([]bool, len(tokens))
	for _, text := range strings.Fields(row[0]) {
		place, _ := strconv.Atoi(text)
		isRenewed[place-1] = true
	}
	for _, next := range batch {
		count := len(next.lease.Tokens())
		if slices.Contains(isRenewed[:count], false) {
			skipped = append(skipped, next)
		} else {
			next.succeeded(sent)
		}
		isRenewed = isRenewed[count:]
	}
	return skipped
}

func (r *renewer) renewOne(next *renewal, timeout time.Duration) {
	if next.lease.State() != lease.Held {
		return
	}
	sql, args := next.lease.Tokens().Call("renew")
	sent := time.Now()
	switch row, err := r.pool.QueryOnce(r.service.open, timeout, sql, args...); {
	case err != nil:
		r.failed([]*renewal{next}, err)
	case row[0] == "true":
		next.succeeded(sent)
	default:
		next.lease.Lose("was taken away")
	}
}

func (r *renewer) failed(due []*renewal, err error) {
	if r.service.IsClosed() {
		return
	}
	for _, next := range due {
		next.lease.Observe(err)
		next.due = time.Now().Add(next.ttl / 20)
	}
	r.service.logger().Warn("renewal failed", "lock", due[0].lease.Name(), "leases", len(due), "error", err)
}
