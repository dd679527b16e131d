// Package lease has what all other packages share: the lease, its tokens, its context and the errors.
//
// A lease begins as [Held], and changes its state once: to [Lost] or to [Released]. The state only decides
// what this process tries. The database decides which token writes.
package lease

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// State is what this process knows of a lease.
type State int

const (
	// Held means that no loss is known.
	Held State = iota
	// Lost means that another client may have the lock.
	Lost
	// Released means that the work returned while the lease was held.
	Released
)

// Outcome is how the work under a lease ended, for the history of its fence.
type Outcome int

// The outcomes. Unused means that the work never began.
const (
	Succeeded Outcome = iota
	Failed
	Unused
)

// Database is the database that a lease is from.
type Database interface {
	// Is reports whether the other one is the same database, reached through any client.
	Is(ctx context.Context, other Database) (bool, error)
	// ReportRefusal adds a refused write to the history.
	ReportRefusal(token Token, reason RefusalReason)
}

// Grant is the side of a lease that talks to its lock service.
type Grant interface {
	// Check returns an error if the lease is over, and ends it then.
	Check(ctx context.Context, l *Lease) error
	// Revive reports whether a refused token is admitted again, after the renewal that a restart demands.
	Revive(ctx context.Context, l *Lease) (bool, error)
	// Release gives the lock back, if that is up to this process.
	Release(l *Lease, outcome Outcome) error
}

// Transaction is an open transaction of the application that has entered the fences of a lease.
type Transaction struct {
	// PID is the id of its server process.
	PID string
	// Context is the one at whose end database/sql rolls it back.
	Context context.Context
	// HasWritten reports whether its guard has seen it write. Any goroutine may call it.
	HasWritten func() bool
}

// Lease is the ownership of a lock, or of several. It is safe for concurrent use.
//
// It exports no field, because the public type fencegate.Lease has the same ones.
type Lease struct {
	tokens   Tokens
	database Database
	grant    Grant

	// Ends with the state Held. Its cause is the error for later statements.
	ended context.Context
	end   context.CancelCauseFunc

	mu           sync.Mutex
	state        State
	deadline     time.Time
	expiry       *time.Timer
	transactions map[any]Transaction
	lastOutage   error

	isCompleteCalled atomic.Bool
}

// New returns a held lease without a deadline.
func New(tokens Tokens, database Database, grant Grant) *Lease {
	l := &Lease{tokens: tokens, database: database, grant: grant}
	l.ended, l.end = context.WithCancelCause(context.Background())
	return l
}

// Tokens returns the token of each lock.
func (l *Lease) Tokens() Tokens { return l.tokens }

// Database returns the database that has the fences.
func (l *Lease) Database() Database { return l.database }

// Grant returns the side of the lease that talks to its lock service.
func (l *Lease) Grant() Grant { return l.grant }

// Name returns the names of the locks, separated by commas.
func (l *Lease) Name() string { return strings.Join(l.tokens.Fences(), ", ") }

// String keeps the token out of logs.
func (l *Lease) String() string { return fmt.Sprintf("lease %d of %q", l.tokens[0].Number(), l.Name()) }

// State returns the state. It reads the clock, because timers are late after a pause.
func (l *Lease) State() State {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state == Held && !l.deadline.IsZero() {
		// The monotonic clock may stop while the machine sleeps, so the wall clock counts, too.
		if now := time.Now(); !now.Before(l.deadline) || !now.Round(0).Before(l.deadline) {
			l.leave(Lost, l.lossError("was not renewed in time"))
		}
	}
	return l.state
}

// Err returns nil while the lease is held, and then an error that matches [ErrLost].
func (l *Lease) Err() error {
	if l.State() == Held {
		return nil
	}
	return context.Cause(l.ended)
}

// AfterEnd calls the function in a goroutine when the lease is no longer held, as [context.AfterFunc] does.
func (l *Lease) AfterEnd(call func()) (stop func() bool) { return context.AfterFunc(l.ended, call) }

// Extend sets the time at which the lease is lost, unless it is extended again.
func (l *Lease) Extend(deadline time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state != Held || !deadline.After(l.deadline) {
		return
	}
	l.deadline = deadline
	if l.expiry == nil {
		l.expiry = time.AfterFunc(time.Until(deadline), func() { l.State() })
	} else {
		l.expiry.Reset(time.Until(deadline))
	}
}

// Lose ends a held lease. The reason completes the sentence "the lock ...".
func (l *Lease) Lose(reason string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leave(Lost, l.lossError(reason))
}

// Refused is [Lease.LoseIfRefused] for the error of a write with this token. It also reports the refusal.
func (l *Lease) Refused(token Token, err error) error {
	if IsRefusal(err) {
		l.database.ReportRefusal(token, ReasonOf(err))
	}
	return l.LoseIfRefused(err)
}

// LoseIfRefused ends the lease if the error is a refusal, and returns the error for the application.
func (l *Lease) LoseIfRefused(err error) error {
	if !IsRefusal(err) {
		return err
	}
	err = fmt.Errorf("%w: %w", ErrLost, err)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leave(Lost, err)
	return err
}

// Complete has `send` store the success of a scheduled run in a transaction of the application.
func (l *Lease) Complete(send func(sql, fence, token string) error) error {
	l.isCompleteCalled.Store(true)
	sql, args := l.tokens.Call("complete")
	err := send(sql, args[0], args[1])
	if errors.Is(err, ErrLost) { // The guard has refused it.
		return err
	} else if SQLState(err) == alreadyCompleted {
		return fmt.Errorf("%w: %w", ErrAlreadyCompleted, err)
	}
	return l.Refused(l.tokens[0], err)
}

// IsCompleteCalled reports whether the work has called Complete. If so, only that transaction may store the
// success.
func (l *Lease) IsCompleteCalled() bool { return l.isCompleteCalled.Load() }

// Finish ends the lease because its work has returned. It returns the error of an earlier loss.
func (l *Lease) Finish() error {
	l.State()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state == Lost {
		return context.Cause(l.ended)
	}
	l.leave(Released,
		l.lossError("ended when its work returned: start work that outlives a lock with Unguarded(ctx)"))
	return nil
}

// leave is the only change of state. The caller has the mutex.
func (l *Lease) leave(state State, cause error) {
	if l.state != Held {
		return
	}
	l.state = state
	l.end(cause)
	if l.expiry != nil {
		l.expiry.Stop()
	}
}

func (l *Lease) lossError(reason string) error {
	return fmt.Errorf("%w: the lock %q %s", ErrLost, l.Name(), reason)
}

// Check returns an error if another client may have the lock.
func (l *Lease) Check(ctx context.Context) error {
	if err := l.Err(); err != nil {
		return err
	}
	return l.grant.Check(ctx, l)
}

// Revive is [Grant.Revive].
func (l *Lease) Revive(ctx context.Context) (bool, error) { return l.grant.Revive(ctx, l) }

// Release is [Grant.Release].
func (l *Lease) Release(outcome Outcome) error { return l.grant.Release(l, outcome) }

// AddTransaction notes the transaction of the connection that the key stands for.
func (l *Lease) AddTransaction(key any, transaction Transaction) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.transactions == nil {
		l.transactions = map[any]Transaction{}
	}
	l.transactions[key] = transaction
}

// RemoveTransaction notes the end of that transaction.
func (l *Lease) RemoveTransaction(key any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.transactions, key)
}

// OpenTransactions returns the transactions that have not ended.
func (l *Lease) OpenTransactions() []Transaction {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Values(l.transactions))
}

// Observe takes the result of a request that the client or the guard sent for this lease.
func (l *Lease) Observe(err error) {
	if IsOutage(err) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.lastOutage = err
	}
}

// LastOutage returns the last failure of a connection that Observe has seen, or nil.
func (l *Lease) LastOutage() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lastOutage
}
