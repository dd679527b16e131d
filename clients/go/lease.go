package fencegate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"fencegate.invalid/fencegate/internal/guard"
)

// Lease is the ownership of a lock, or of several. Work gets it from [FromContext].
type Lease struct {
	client         *Client
	fences, tokens []string
	origin         origin
	// Only for a lease from Do.
	ttl time.Duration
	// Only for a lease from Take.
	confirm Confirm

	// The cause is the error for later statements.
	ended context.Context
	end   context.CancelCauseFunc

	mu       sync.Mutex
	deadline time.Time
	expiry   *time.Timer

	releaseOnce sync.Once
	releaseErr  error
	// Its work has returned, and the lease had lasted until then.
	isCompleted atomic.Bool
}

// origin says which process renews and releases a lease.
type origin int

const (
	own origin = iota
	adopted
	outer
)

// outcome is what the history of a fence shows of a lease.
type outcome string

const (
	succeeded outcome = ""
	failed    outcome = ", failed => true"
	unused    outcome = ", unused => true"
)

func (c *Client) newLease(origin origin, fences, tokens []string) *Lease {
	lease := &Lease{client: c, origin: origin, fences: fences, tokens: tokens}
	lease.ended, lease.end = context.WithCancelCause(context.Background())
	if origin == own {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.granted[lease] = struct{}{}
	}
	return lease
}

// FromContext returns the innermost lease of the context, or nil.
func FromContext(ctx context.Context) *Lease {
	leases, _ := guard.Leases(ctx)
	if len(leases) == 0 {
		return nil
	}
	return leases[len(leases)-1].(guardedLease).Lease
}

// Unguarded returns a context without leases, whose statements a guarded pool sends as they are. It still
// ends with its parent: add [context.WithoutCancel] for work that outlives the lock.
func Unguarded(ctx context.Context) context.Context {
	return guard.WithLeases(ctx, nil)
}

// Name returns the name of the lock or of its slot. Commas separate several names.
func (l *Lease) Name() string { return strings.Join(l.fences, ", ") }

// Token returns the secret with which any process can write under the lease. For several locks it is their
// tokens, separated by spaces.
func (l *Lease) Token() string { return strings.Join(l.tokens, " ") }

// Tokens returns the token of each lock.
func (l *Lease) Tokens() map[string]string {
	tokens := make(map[string]string, len(l.fences))
	for i, fence := range l.fences {
		tokens[fence] = l.tokens[i]
	}
	return tokens
}

// Number returns the public part of the first token. It rises with each holder of the lock.
func (l *Lease) Number() int64 { return tokenNumber(l.tokens[0]) }

// SetHeader sets Fencing-Token, with which the receiver of a request writes under the lease.
func (l *Lease) SetHeader(header http.Header) { header.Set(tokenHeader, l.Token()) }

// String and GoString keep the token out of logs.
func (l *Lease) String() string   { return fmt.Sprintf("lease %d of %q", l.Number(), l.Name()) }
func (l *Lease) GoString() string { return l.String() }

// Check returns [ErrLeaseLost] if another client may have the lock. Call it before effects such as an email.
// It asks the database if this process does not renew the lease.
func (l *Lease) Check(ctx context.Context) error {
	if err := l.loss(); err != nil || l.ttl > 0 {
		return err
	}
	err := l.verify(ctx)
	if guard.IsRefusal(err) {
		if lives, err := l.revive(ctx); lives || err != nil {
			return err
		}
	}
	return l.refused(err)
}

// run runs the work, and releases the lease, also after a panic.
func (l *Lease) run(ctx context.Context, work Work) (err error) {
	ctx, cancel := context.WithCancelCause(l.addTo(ctx))
	stop := context.AfterFunc(l.ended, func() { cancel(context.Cause(l.ended)) })
	result := failed
	defer func() {
		stop()
		loss := l.loss()
		if loss != nil {
			result = failed
		}
		l.lose("ended when its work returned: start work that outlives a lock with Unguarded(ctx)")
		cancel(context.Cause(l.ended)) // Before the release: database/sql now rolls back what is still open.
		problem := cmp.Or(loss, l.release(result))
		l.isCompleted.Store(problem == nil)
		if err == nil {
			err = problem
		} else if problem != nil && !errors.Is(err, ErrLeaseLost) {
			err = fmt.Errorf("%w: %w", problem, err)
		}
	}()
	if err = work(ctx); err == nil {
		result = succeeded
	}
	return err
}

// addTo leaves out completed leases: a goroutine that was started under one lock may later acquire its own.
func (l *Lease) addTo(ctx context.Context) context.Context {
	inherited, _ := guard.Leases(ctx)
	leases := slices.DeleteFunc(slices.Clone(inherited), func(lease guard.Lease) bool {
		return lease.(guardedLease).isCompleted.Load()
	})
	return guard.WithLeases(ctx, append(leases, guardedLease{l}))
}

// lose ends the lease in this process. Only the first reason counts.
func (l *Lease) lose(reason string) {
	l.end(fmt.Errorf("%w: the lock %q %s", ErrLeaseLost, l.Name(), reason))
}

// loss returns nil until the lease is over. It reads the clock, because timers are late after a pause.
func (l *Lease) loss() error {
	l.mu.Lock()
	deadline := l.deadline
	l.mu.Unlock()
	// The monotonic clock may stop while the machine sleeps, so the wall clock counts, too.
	if now := time.Now(); !deadline.IsZero() && (!now.Before(deadline) || !now.Round(0).Before(deadline)) {
		l.lose("was not renewed in time")
	}
	return context.Cause(l.ended)
}

// extend notes a grant or a renewal. The TTL counts from when its request was sent.
func (l *Lease) extend(sent time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if deadline := sent.Add(l.ttl); l.ended.Err() == nil && deadline.After(l.deadline) {
		l.deadline = deadline
		if l.expiry == nil {
			l.expiry = time.AfterFunc(forever, func() { _ = l.loss() })
		}
		l.expiry.Reset(time.Until(deadline))
	}
}

// limitHold ends the lease after this time.
func (l *Lease) limitHold(maxHold time.Duration) {
	if maxHold != forever {
		timer := time.AfterFunc(maxHold, func() { l.lose("was held for longer than MaxHold") })
		context.AfterFunc(l.ended, func() { timer.Stop() })
	}
}

// release gives the lock back. Later calls return the result of the first one.
func (l *Lease) release(result outcome) error {
	if l.origin != own {
		return nil
	}
	l.releaseOnce.Do(func() {
		l.client.renewer.remove(l)
		l.mu.Lock()
		if l.expiry != nil {
			l.expiry.Stop()
		}
		l.mu.Unlock()

		l.releaseErr = l.sendRelease(false, result)
		if guard.SQLState(l.releaseErr) == "55006" {
			l.releaseErr = errors.Join(
				fmt.Errorf("fencegate: commit before the work under the lock %q returns: "+
					"a transaction was still open, and is disconnected", l.Name()),
				l.sendRelease(true, failed))
		}
		l.client.mu.Lock()
		defer l.client.mu.Unlock()
		delete(l.client.granted, l)
	})
	return l.releaseErr
}

func (l *Lease) sendRelease(endWriters bool, result outcome) error {
	send := func(condition string) ([]string, error) {
		sql, args := guard.ForEach(condition, l.fences, l.tokens)
		return l.client.pool.askOnce(context.Background(), requestTimeout, sql, args...)
	}
	call := fmt.Sprintf("fencegate.release(fence, token, %t%s)", endWriters, result)
	row, err := send(call)
	if isOutage(err) {
		// The first request may have released the lock. Then this one finds no lease, and no newer token.
		const isLatest = "(fencegate.fence_state(fence)).number = split_part(token, '-', 1)::bigint"
		row, err = send(call + " or " + isLatest)
	}
	if err != nil {
		return fmt.Errorf("fencegate: releasing the lock %q: %w", l.Name(), err)
	} else if row[0] != "true" {
		return fmt.Errorf("%w: the lock %q was taken away before its release", ErrLeaseLost, l.Name())
	}
	return nil
}

// call returns a query that calls an SQL function with each fence and its token.
func (l *Lease) call(function string) (sql string, args []string) {
	return guard.ForEach("fencegate."+function+"(fence, token)", l.fences, l.tokens)
}

// verify returns the database's refusal of the token, if there is one.
func (l *Lease) verify(ctx context.Context) error {
	sql, args := l.call("enter")
	_, err := l.client.pool.ask(ctx, requestTimeout, sql, args...)
	return err
}

// revive reports whether a refused token is admitted again, after the renewal that a restart demands.
func (l *Lease) revive(ctx context.Context) (bool, error) {
	switch {
	case l.origin == adopted:
		return false, nil
	case l.origin == outer:
		return l.awaitOuterRenewal(ctx), nil
	case l.confirm != nil:
		if _, err := l.confirm(ctx); err != nil {
			return false, ctx.Err()
		}
	}
	sql, args := l.call("renew")
	row, err := l.client.pool.ask(ctx, requestTimeout, sql, args...)
	return err == nil && row[0] == "true", err
}

// refused ends the lease if the error is a refusal of its token, and returns the error for the program.
func (l *Lease) refused(err error) error {
	if !guard.IsRefusal(err) {
		return err
	}
	named := func(fence string) bool { return strings.Contains(err.Error(), `"`+fence+`"`) }
	i := max(slices.IndexFunc(l.fences, named), 0)
	l.client.refusals.add(refusal{l.fences[i], refusalReasons[guard.SQLState(err)], tokenNumber(l.tokens[i])})
	err = fmt.Errorf("%w: %w", ErrLeaseLost, err)
	l.end(err)
	return err
}

func tokenNumber(token string) int64 {
	digits, _, _ := strings.Cut(token, "-")
	number, _ := strconv.ParseInt(digits, 10, 64)
	return number
}

// guardedLease keeps the methods of guard.Lease out of the public API.
type guardedLease struct{ *Lease }

func (l guardedLease) Call(function string) (string, []string)  { return l.call(function) }
func (l guardedLease) Loss() error                              { return l.loss() }
func (l guardedLease) Revive(ctx context.Context) (bool, error) { return l.revive(ctx) }
func (l guardedLease) Refused(err error) error                  { return l.refused(err) }

func (l guardedLease) BelongsTo(ctx context.Context, client any) (bool, error) {
	return l.client.sharesDatabase(ctx, client.(*Client))
}
