// Package guard runs each statement of a connection under the leases of its context. The wrappers of
// database/sql and of pgx share it.
//
//	the statement                         what the guard does first
//	controls the transaction              nothing: `set transaction` and `lock` precede the first snapshot
//	is part of a transaction              enters the fences, unless that transaction is known to have done so
//	is in autocommit                      begins a transaction for it, and enters the fences
//	spans transactions, or allows none    lets the session enter the fences, until the statement ends
//
// The last row needs a session that no pooler shares, and no open transaction. Otherwise the guard refuses
// the statement.
package guard

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"
)

// cleanupTimeout is how long the guard goes on with a commit or a rollback after the context has ended.
const cleanupTimeout = 5 * time.Second

// The transaction status, as in the protocol of Postgres.
const (
	statusUnknown byte = 0
	statusIdle    byte = 'I'
	statusOpen    byte = 'T'
)

// Conn is a connection of a driver. Its methods bypass the guard.
type Conn interface {
	Exec(ctx context.Context, sql string) error
	// Ask returns the one value of a query, which is a text.
	Ask(ctx context.Context, sql string, args ...string) (string, error)
	// TxStatus returns the transaction status that the server reported last, or 0 if the driver hides it.
	TxStatus() byte
	// PID returns the process id from the handshake, or 0 if the driver hides it.
	PID() uint32
	// Discard closes the connection.
	Discard()
}

// Policy says which leases guard the connections of a pool.
type Policy struct {
	// Client is the *fencegate.Client of the pool's database.
	Client any
	// IsShared lets statements without a lease pass.
	IsShared bool
}

// Session is the guard of one connection.
type Session struct {
	Policy
	Conn Conn

	// For drivers that hide the transaction status: what follows from the calls and texts so far.
	status byte
	// The leases that the open transaction has entered.
	entered []Lease
	// Between Begin and End.
	tx *transaction
}

// transaction keeps the leases of its start and of its statements: `tx.Exec` has no context.
type transaction struct {
	leases      []Lease
	isUnguarded bool
}

// Finish ends the guard of a statement. It takes the statement's error, and returns that for the program.
type Finish func(error) error

// NewSession returns the guard of a connection that is in no transaction.
func NewSession(policy Policy, conn Conn) *Session {
	return &Session{Policy: policy, Conn: conn, status: statusIdle}
}

// Begin has the driver begin a transaction of the program.
func (s *Session) Begin(ctx context.Context, begin func() error) error {
	leases, err := s.leases(ctx)
	if err != nil {
		return err
	}
	s.Forget()
	if err := begin(); err != nil {
		return err
	}
	s.status, s.tx = statusOpen, &transaction{leases: leases, isUnguarded: len(leases) == 0}
	return nil
}

// End notes the result of the driver's commit or rollback, and returns it.
func (s *Session) End(err error) error {
	s.Forget()
	s.tx = nil
	if err == nil {
		s.status = statusIdle
	}
	return err
}

// Forget notes that the transaction may have ended, or have been rolled back to a savepoint.
func (s *Session) Forget() {
	s.status, s.entered = statusUnknown, nil
}

// Run sends a statement under the guard. If `isWrapped`, the guard uses the connection after `send`, which
// therefore has to read all rows. It calls `send` again if the first try needed autocommit.
func (s *Session) Run(ctx context.Context, statement Statement, send func(isWrapped bool) error) error {
	finish, err := s.Start(ctx, statement)
	if err != nil {
		return err
	} else if finish == nil {
		return send(false)
	}
	isInOwnTransaction := s.status == statusOpen
	err = s.complete(finish, send)
	if state := SQLState(err); !isInOwnTransaction || state != "25001" && state != "2D000" {
		return err
	}
	leases, err := s.leases(ctx)
	if err != nil {
		return err
	}
	if finish, err = s.startSession(ctx, leases); err != nil {
		return err
	}
	return s.complete(finish, send)
}

// complete closes the connection after a panic: the guard's transaction would swallow later writes.
func (s *Session) complete(finish Finish, send func(isWrapped bool) error) error {
	hasReturned := false
	defer func() {
		if !hasReturned {
			s.Conn.Discard()
		}
	}()
	err := send(true)
	hasReturned = true
	return finish(err)
}

// Start guards the next statement. The result is nil if nothing is left to do after that statement.
func (s *Session) Start(ctx context.Context, statement Statement) (Finish, error) {
	if statement.isControl {
		s.note(statement)
		return nil, nil
	}
	leases, err := s.leases(ctx)
	if err != nil {
		return nil, err
	} else if len(leases) == 0 {
		s.note(statement)
		return nil, nil
	}
	isOpen, err := s.isInTransaction(ctx)
	switch {
	case err != nil:
		return nil, err
	case isOpen && statement.hasBoundary:
		return nil, fmt.Errorf("%w: it goes on after the end of the transaction, or after a rollback. "+
			"Send its parts one by one", ErrUnguardable)
	case isOpen:
		err := s.enter(ctx, leases)
		s.note(statement)
		return nil, err
	case statement.hasBoundary, statement.isProcedure && s.requireDirect(ctx) == nil:
		return s.startSession(ctx, leases)
	default:
		return s.startTransaction(ctx, leases)
	}
}

// Prepare guards the preparation of a statement in a transaction, with which lib/pq begins a COPY.
func (s *Session) Prepare(ctx context.Context, statement Statement) error {
	if s.tx == nil || statement.isControl {
		return nil
	}
	leases, err := s.leases(ctx)
	if err != nil || len(leases) == 0 {
		return err
	}
	if isOpen, err := s.isInTransaction(ctx); err != nil || !isOpen {
		return err
	}
	return s.enter(ctx, leases)
}

// Leases returns the leases of the context that belong to the pool's database. None is known to be lost.
func (p Policy) Leases(ctx context.Context) ([]Lease, error) {
	return p.leases(ctx, &transaction{})
}

func (s *Session) leases(ctx context.Context) ([]Lease, error) {
	if s.tx == nil {
		return s.Policy.Leases(ctx)
	}
	return s.Policy.leases(ctx, s.tx)
}

// leases adds the leases of the context to those of the transaction, and returns them all.
func (p Policy) leases(ctx context.Context, tx *transaction) ([]Lease, error) {
	held, isUnguarded := Leases(ctx)
	for _, lease := range held {
		if belongs, err := lease.BelongsTo(ctx, p.Client); err != nil {
			return nil, err
		} else if belongs && !slices.Contains(tx.leases, lease) {
			tx.leases = append(tx.leases, lease)
		}
	}
	if len(tx.leases) == 0 && !p.IsShared && !isUnguarded && !tx.isUnguarded {
		return nil, ErrNoLease
	}
	for _, lease := range tx.leases {
		if err := lease.Loss(); err != nil {
			return nil, err
		}
	}
	return tx.leases, nil
}

func (s *Session) note(statement Statement) {
	if statement.hasBoundary {
		s.Forget()
	} else if !statement.keepsTransaction {
		s.entered = nil
	}
}

func (s *Session) isInTransaction(ctx context.Context) (bool, error) {
	if status := s.Conn.TxStatus(); status != statusUnknown {
		s.status = status
	} else if s.status == statusUnknown {
		// A local setting outlasts its statement only in a transaction block.
		if _, err := s.Conn.Ask(ctx, "select set_config('fencegate.probe', 'open', true)"); err != nil {
			return false, err
		}
		probe, err := s.Conn.Ask(ctx, "select coalesce(current_setting('fencegate.probe', true), '')")
		if err != nil {
			return false, err
		}
		if s.status = statusIdle; probe == "open" {
			s.status = statusOpen
		}
	}
	if s.status == statusIdle {
		s.entered = nil
	}
	return s.status != statusIdle, nil
}

// enter lets the present transaction write under the leases.
func (s *Session) enter(ctx context.Context, leases []Lease) error {
	for _, lease := range leases {
		if !slices.Contains(s.entered, lease) {
			if err := s.enterOne(ctx, lease); err != nil {
				return err
			}
			s.entered = append(s.entered, lease)
		}
	}
	return nil
}

func (s *Session) enterOne(ctx context.Context, lease Lease) error {
	// `enter` would abort the transaction. After a restart of Postgres, a renewal is the remedy.
	if isAdmitted, err := s.call(ctx, "try_enter", lease); isAdmitted || err != nil {
		return err
	}
	lives, err := lease.Revive(ctx)
	if err != nil {
		return err
	}
	if _, err = s.call(ctx, "enter", lease); lives && IsRefusal(err) {
		return fmt.Errorf("fencegate: the snapshot is older than the lease: begin again: %w", err)
	}
	return lease.Refused(err)
}

func (s *Session) call(ctx context.Context, function string, lease Lease) (bool, error) {
	sql, args := lease.Call(function)
	answer, err := s.Conn.Ask(ctx, sql, args...)
	return answer == "true", err
}

// startTransaction begins a transaction for one statement.
func (s *Session) startTransaction(ctx context.Context, leases []Lease) (Finish, error) {
	finish := func(err error) error {
		ctx, cancel := forCleanup(ctx)
		defer cancel()
		s.status, s.entered = statusIdle, nil
		if err != nil {
			if s.Conn.Exec(ctx, "rollback") != nil {
				s.Conn.Discard()
			}
			return err
		}
		err = s.Conn.Exec(ctx, "commit")
		if err == nil || SQLState(err) != "" && !IsDisconnection(err) {
			return err
		}
		s.Conn.Discard()
		// Not wrapped: after driver.ErrBadConn, database/sql would send the statement again.
		return fmt.Errorf("%w: %v", ErrOutcomeUnknown, err)
	}
	s.status = statusOpen
	err := s.Conn.Exec(ctx, "begin")
	if err == nil {
		err = s.enter(ctx, leases)
	}
	if err != nil {
		return nil, finish(err)
	}
	return finish, nil
}

// startSession has the session hold the tokens' locks for one statement, so that a successor disconnects it.
func (s *Session) startSession(ctx context.Context, leases []Lease) (Finish, error) {
	if err := s.requireDirect(ctx); err != nil {
		return nil, err
	}
	for _, lease := range leases {
		if err := s.enterOne(ctx, lease); err != nil {
			return nil, err
		}
	}
	for _, lease := range leases {
		if _, err := s.call(ctx, "enter_session", lease); err != nil {
			s.Conn.Discard()
			return nil, lease.Refused(err)
		}
	}
	return func(err error) error {
		if s.Conn.TxStatus() != statusIdle {
			s.Conn.Discard()
			if err == nil {
				err = fmt.Errorf("%w: it left a transaction open, which was rolled back", ErrUnguardable)
			}
			return err
		}
		ctx, cancel := forCleanup(ctx)
		defer cancel()
		for _, lease := range leases {
			if _, err := s.call(ctx, "leave_session", lease); err != nil {
				s.Conn.Discard() // Otherwise the next user of the connection would write with the token.
				break
			}
		}
		return err
	}, nil
}

// requireDirect fails unless the connection has a session of its own. A pooler makes a process id up.
func (s *Session) requireDirect(ctx context.Context) error {
	if s.Conn.PID() != 0 {
		pid, err := s.Conn.Ask(ctx, "select pg_backend_pid()::text")
		if err != nil || pid == strconv.FormatUint(uint64(s.Conn.PID()), 10) {
			return err
		}
	}
	return fmt.Errorf("%w: it does not run in one transaction, which needs the driver pgx and no pooler. "+
		"To send it all the same, pass Unguarded(ctx)", ErrUnguardable)
}

// forCleanup returns a context that ends some time after its parent.
func forCleanup(parent context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))
	stop := context.AfterFunc(parent, func() { time.AfterFunc(cleanupTimeout, cancel) })
	return ctx, func() {
		stop()
		cancel()
	}
}
