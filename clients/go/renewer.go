package fencegate

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	maxBatchLeases = 500
	maxBatchFences = 1000
	// Timers may stop while the machine sleeps, so the renewer reads the clock at least this often.
	maxPause = 250 * time.Millisecond

	renewMany = `select array_to_string(
		fencegate.renew_many(string_to_array($1, '/'), string_to_array($2, ' ')), ' ')`
)

// renewer renews all leases of a client, in batches: after a third of the TTL, and after a failure every
// twentieth. Its goroutine runs while there are leases.
type renewer struct {
	client *Client
	pool   *pool
	wake   chan struct{}

	mu        sync.Mutex
	due       map[*Lease]time.Time
	isRunning bool
}

func newRenewer(client *Client) *renewer {
	pool := newPool(client.connector, 1)
	return &renewer{client: client, pool: pool, wake: make(chan struct{}, 1), due: map[*Lease]time.Time{}}
}

func (r *renewer) add(lease *Lease, sent time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.due[lease] = sent.Add(lease.ttl / 3)
	if !r.isRunning {
		r.isRunning = true
		r.client.inBackground(r.run)
	} else if time.Until(r.due[lease]) < maxPause {
		signal(r.wake)
	}
}

func (r *renewer) remove(lease *Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.due, lease)
}

func (r *renewer) run() {
	for r.client.open.Err() == nil {
		leases, pause, timeout := r.plan()
		if timeout == 0 {
			return
		}
		var skipped []*Lease
		for batch := range slices.Chunk(leases, maxBatchLeases) {
			skipped = append(skipped, r.renewBatch(batch, timeout)...)
		}
		// A fence whose row is locked may not hold up the next batch.
		for start := time.Now(); len(skipped) > 0 && time.Since(start) < maxPause; skipped = skipped[1:] {
			r.renewOne(skipped[0], timeout)
		}
		sleep(r.client.open, pause, r.wake)
	}
}

// plan returns the leases to renew now, the most urgent first, or else a pause. The timeout is that of a
// request, or zero if no lease is left.
func (r *renewer) plan() (leases []*Lease, pause, timeout time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now, shortest, pause := time.Now(), forever, maxPause
	for lease, due := range r.due {
		if lease.loss() != nil {
			delete(r.due, lease)
			continue
		}
		shortest, pause = min(shortest, lease.ttl), min(pause, due.Sub(now))
		if due.Sub(now) <= min(lease.ttl/25, time.Second) { // Those that are due soon join the batch.
			leases = append(leases, lease)
		}
	}
	if r.isRunning = len(r.due) > 0; !r.isRunning {
		return nil, 0, 0
	}
	// A request that hangs has to leave time for another one.
	timeout = min(max(shortest/4, time.Second), requestTimeout)
	if pause > 0 {
		return nil, pause, timeout
	}
	slices.SortFunc(leases, func(a, b *Lease) int { return r.due[a].Compare(r.due[b]) })
	return leases, 0, timeout
}

// renewBatch returns the leases that need a request of their own: renew_many skips rows that are locked.
func (r *renewer) renewBatch(leases []*Lease, timeout time.Duration) (skipped []*Lease) {
	var batch []*Lease
	var fences, tokens []string
	for _, lease := range leases {
		if len(fences)+len(lease.fences) > maxBatchFences {
			skipped = append(skipped, lease)
			continue
		}
		batch = append(batch, lease)
		fences, tokens = append(fences, lease.fences...), append(tokens, lease.tokens...)
	}
	sent := time.Now()
	row, err := r.pool.askOnce(r.client.open, timeout, renewMany,
		strings.Join(fences, "/"), strings.Join(tokens, " "))
	if err != nil {
		r.failed(leases, err)
		return nil
	}
	isRenewed := make([]bool, len(fences))
	for _, text := range strings.Fields(row[0]) {
		place, _ := strconv.Atoi(text)
		isRenewed[place-1] = true
	}
	for _, lease := range batch {
		if slices.Contains(isRenewed[:len(lease.fences)], false) {
			skipped = append(skipped, lease)
		} else {
			r.renewed(lease, sent)
		}
		isRenewed = isRenewed[len(lease.fences):]
	}
	return skipped
}

func (r *renewer) renewOne(lease *Lease, timeout time.Duration) {
	if lease.loss() != nil {
		return
	}
	sql, args := lease.call("renew")
	sent := time.Now()
	switch row, err := r.pool.askOnce(r.client.open, timeout, sql, args...); {
	case err != nil:
		r.failed([]*Lease{lease}, err)
	case row[0] == "true":
		r.renewed(lease, sent)
	default:
		lease.lose("was taken away")
	}
}

func (r *renewer) renewed(lease *Lease, sent time.Time) {
	lease.extend(sent)
	r.schedule(lease, sent.Add(lease.ttl/3))
}

func (r *renewer) failed(leases []*Lease, err error) {
	if r.client.open.Err() != nil {
		return
	}
	for _, lease := range leases {
		r.schedule(lease, time.Now().Add(lease.ttl/20))
	}
	r.client.logger().Warn("renewal failed", "lock", leases[0].Name(), "leases", len(leases), "error", err)
}

func (r *renewer) schedule(lease *Lease, due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, isHeld := r.due[lease]; isHeld {
		r.due[lease] = due
	}
}

// signal puts a value into a channel of capacity one, unless it has one.
func signal(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
