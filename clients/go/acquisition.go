package fencegate

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"fencegate.invalid/fencegate/internal/guard"
)

const (
	// longestOutage is how long a waiter goes on asking a database that has stopped answering.
	longestOutage = 30 * time.Second
	// retryPause follows an error that does not end a wait.
	retryPause = 500 * time.Millisecond
	// lastRequestTimeout is the time for a request at the end of the wait.
	lastRequestTimeout = 3 * time.Second

	acquireArgs = "$2::text::interval, $3::text, $4::text::uuid, $5::text::boolean"
	acquireMany = `select '', array_to_string(tokens, ' '), date_part('epoch', pause)::text
		from fencegate.acquire_many(string_to_array($1, '/'), ` + acquireArgs + `,
			once => nullif($6::text::interval, '0'))`
	acquireSlot = `select fence, token, date_part('epoch', pause)::text
		from fencegate.acquire_slot($1::text, $6::text::int, ` + acquireArgs + `)`
	selectHolder = `select name, held::text, label, service, (expires_at is null)::text from fencegate.fences
		where name = any (string_to_array($1, '/')) and (held or reserved_until > clock_timestamp()) limit 1`
)

// acquisition is one wait for a lock. All its requests have one nonce, by which Postgres keeps its place in
// the queue, and repeats an answer that was lost.
type acquisition struct {
	*settings
	client *Client
	nonce  string
}

// acquire waits for the lease. When ctx ends, it makes one last request, which gives up its place.
func (c *Client) acquire(ctx context.Context, settings *settings) (*Lease, error) {
	waiting, cancel := settings.limitWait(ctx)
	defer cancel()
	key := fmt.Sprintf("%q/%d", slices.Sorted(slices.Values(settings.fences)), settings.limit)
	if leave := c.queues.awaitTurn(waiting, key); leave != nil {
		defer leave()
	} else if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	a := &acquisition{settings: settings, client: c, nonce: newNonce()}
	// Subscribe before asking, so that no release is missed in between.
	wake, unsubscribe := c.listener.subscribe(a.nonce)
	defer unsubscribe()

	var answered time.Time
	for hasWarned := false; ; {
		isLast := waiting.Err() != nil
		lease, pause, err := a.ask(waiting, !isLast)
		switch {
		case lease != nil:
			return lease, nil
		case err == nil:
			answered = time.Now()
		case guard.SQLState(err) == "ZF007": // A lock of another service, without an expiry.
			if !hasWarned && !isLast {
				c.logger().Warn("waiting for a lock without an expiry", "error", a.lockHeld(ctx))
			}
			answered, pause, hasWarned = time.Now(), retryPause, true
		case isOutage(err) && time.Since(answered) < longestOutage:
			pause = retryPause
		default:
			return nil, err
		}
		if isLast {
			return nil, a.lockHeld(ctx)
		}
		c.listener.start()
		sleep(waiting, pause, wake)
	}
}

// ask sends one request, which the end of the wait does not interrupt. It returns a lease, or a pause.
func (a *acquisition) ask(waiting context.Context, waits bool) (*Lease, time.Duration, error) {
	timeout := requestTimeout
	if end, ok := waiting.Deadline(); ok {
		timeout = min(timeout, max(time.Until(end), 0)+lastRequestTimeout)
	}
	sql, last := acquireMany, interval(a.once)
	if a.limit > 0 {
		sql, last = acquireSlot, strconv.Itoa(a.limit)
	}
	ctx := context.WithoutCancel(waiting)
	row, sent, err := a.client.pool.askTimed(ctx, timeout, sql,
		strings.Join(a.fences, "/"), interval(a.ttl), a.label, a.nonce, strconv.FormatBool(waits), last)
	if err != nil {
		return nil, 0, err
	} else if row[1] == "" {
		seconds, _ := strconv.ParseFloat(row[2], 64)
		return nil, time.Duration(seconds * float64(time.Second)), nil
	}
	fences, tokens := a.fences, strings.Fields(row[1])
	if a.limit > 0 {
		fences = []string{row[0]}
	}
	// After a slow answer, little of the TTL may be left.
	if time.Since(sent) > a.ttl/3 {
		sql, args := guard.ForEach("fencegate.renew(fence, token)", fences, tokens)
		sent = time.Now()
		if row, err := a.client.renewer.pool.ask(ctx, timeout, sql, args...); err != nil || row[0] != "true" {
			return nil, 0, err
		}
	}
	lease := a.client.newLease(own, fences, tokens)
	lease.ttl = a.ttl
	lease.extend(sent)
	lease.limitHold(a.maxHold)
	a.client.renewer.add(lease, sent)
	return lease, 0, nil
}

// lockHeld names the holder, if the database tells it.
func (a *acquisition) lockHeld(ctx context.Context) error {
	if a.limit > 0 {
		return fmt.Errorf("%w: other clients have all %d slots of %q", ErrLockHeld, a.limit, a.fences[0])
	}
	row, err := a.client.pool.askOnce(ctx, time.Second, selectHolder, strings.Join(a.fences, "/"))
	if err != nil || row == nil {
		return fmt.Errorf("%w: another client has %q", ErrLockHeld, strings.Join(a.fences, ", "))
	}
	name, isHeld, label, service, lastsForever := row[0], row[1] == "true", row[2], row[3], row[4] == "true"
	switch {
	case !isHeld:
		return fmt.Errorf("%w: %q is reserved for the period of its last run", ErrLockHeld, name)
	case lastsForever:
		return fmt.Errorf("%w: %q has %q through another lock service (%q), without an expiry. "+
			"If that client is gone, call fencegate.force_release", ErrLockHeld, label, name, service)
	}
	return fmt.Errorf("%w: %q has %q", ErrLockHeld, label, name)
}

// refuseSelfWait fails if the caller's own context holds one of the locks.
func (c *Client) refuseSelfWait(ctx context.Context, settings *settings) error {
	leases, _ := guard.Leases(ctx)
	for _, held := range leases {
		lease := held.(guardedLease)
		isWanted := func(fence string) bool { return slices.Contains(settings.fences, fence) }
		if settings.limit > 0 || lease.loss() != nil || !slices.ContainsFunc(lease.fences, isWanted) {
			continue
		}
		if isSame, err := c.sharesDatabase(ctx, lease.client); err != nil {
			return err
		} else if isSame {
			return fmt.Errorf("%w: this context has %q, and would wait for itself", ErrLockHeld, lease.Name())
		}
	}
	return nil
}

func (s *settings) limitWait(ctx context.Context) (context.Context, context.CancelFunc) {
	if s.wait == forever {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, s.wait)
}

// sleep ends early with the context, or when `wake` has a value.
func sleep(ctx context.Context, duration time.Duration, wake <-chan struct{}) {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-wake:
	case <-ctx.Done():
	}
}

func interval(duration time.Duration) string {
	return strconv.FormatFloat(duration.Seconds(), 'f', 6, 64) + " s"
}

// newNonce returns a random UUID. It is a secret, because the token follows from it.
func newNonce() string {
	var b [16]byte
	if _, err := rand.Read(b[:]); err != nil {
		panic(err)
	}
	b[6], b[8] = b[6]&0x0f|0x40, b[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}
