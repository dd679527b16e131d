// Package guard runs each statement of a connection under the leases of its context. sql.go applies it to
// database/sql, and the module fencepgx to pgx.
//
//	the statement                         what the guard does first
//	controls the transaction              nothing: `set transaction` and `lock` precede the first snapshot
//	is part of a transaction              enters the fences, unless that transaction is known to have done so
//	is in autocommit                      begins a transaction for it, and enters the fences
//	spans transactions, or allows none    lets the session enter the fences, until the statement ends
//
// The last row needs a session that no pooler shares, and no open transaction. Otherwise the guard refuses
// the statement. It also does so on a standby, where all other statements run without entering a fence.
package guard

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"fencegate.invalid/fencegate/internal/lease"
)

// The transaction status, as in the protocol of Postgres.
const (
	statusUnknown byte = 0
	statusIdle    byte = 'I'
	statusOpen    byte = 'T'
	statusFailed  byte = 'E'
)

// Conn is a connection of a driver. Its methods bypass the guard. All parameters and columns are texts.
type Conn interface {
	Exec(ctx context.Context, sql string) error
	// Query returns the one row of a query.
	Query(ctx context.Context, sql string, args ...string) ([]string, error)
	// BeginAndQuery is `begin` and Query, in one round trip if the driver can.
	BeginAndQuery(ctx context.Context, sql string, args ...string) ([]string, error)
	// TxStatus returns the transaction status that the server reported last, or 0 if the driver hides it.
	TxStatus() byte
	// PID returns the process id from the handshake, or 0 if the driver hides it.
	PID() uint32
	// Discard closes the connection.
	Discard()
}

// Guard is the guard of one connection.
type Guard struct {
	// Writes are those of the open transaction, since it first entered a fence.
	Writes SeenWrites

	policy Policy
	conn   Conn

	// For drivers that hide the transaction status: what follows from the calls and texts so far.
	status byte
	// The leases that the open transaction is known to have entered.
	entered []*lease.Lease
	// The leases that know of the open transaction. Unlike `entered`, it outlasts a rollback to a savepoint.
	registered []*lease.Lease
	// The keys of the locks that ExtendToSession has taken.
	sessionLocks []int64
	// Between Begin and End.
	tx *transaction
}

type transaction struct {
	scope
	// The driver rolls the transaction back when this ends.
	lifetime context.Context
}

// Finish ends the guard of a statement. It takes the statement's error, and returns that for the application.
type Finish func(error) error

// Send sends a statement. If `isWrapped`, the guard commits after it, and has to know when its last row was
// read: Send then reads ahead, and reports whether rows are left.
type Send func(isWrapped bool) (hasMore bool, err error)

// New returns the guard of a connection that is in no transaction.
func New(policy Policy, conn Conn) *Guard {
	return &Guard{policy: policy, conn: conn, status: statusIdle}
}

// Begin has the driver begin a transaction of the application, which it rolls back at the end of `lifetime`.
func (g *Guard) Begin(ctx, lifetime context.Context, begin func() error) error {
	leases, err := g.leases(ctx)
	if err != nil {
		return err
	}
	g.Forget()
	if err := begin(); err != nil {
		return g.Observe(ctx, err)
	}
	g.status, g.tx = statusOpen, &transaction{scope{leases, len(leases), len(leases) == 0}, lifetime}
	return nil
}

// End takes the result of the driver's commit or rollback, and returns it.
func (g *Guard) End(err error) error {
	err = g.Observe(context.Background(), err)
	g.Close()
	if g.tx = nil; err == nil {
		g.status = statusIdle
	}
	return err
}

// Close notes that no transaction is open any more, because it or its connection has ended.
func (g *Guard) Close() {
	g.Forget()
	for _, l := range g.registered {
		l.RemoveTransaction(g)
	}
	g.registered = nil
	g.Writes.clear()
}

// Forget notes that the transaction may have ended, or have been rolled back to a savepoint.
func (g *Guard) Forget() {
	g.status, g.entered = statusUnknown, nil
}

// Observe is [Policy.Observe], also for the leases of the open transaction.
func (g *Guard) Observe(ctx context.Context, err error) error {
	if err != nil && g.tx != nil {
		for _, l := range g.tx.leases {
			l.Observe(err)
		}
	}
	return g.policy.Observe(ctx, err)
}

// Exec sends a statement that leaves no rows to read.
func (g *Guard) Exec(ctx context.Context, statement Statement, send func() error) error {
	_, err := g.Query(ctx, statement, func(bool) (bool, error) { return false, send() })
	return err
}

// Query sends a statement. If rows are left, the caller calls the result after it has closed them.
//
// Query calls `send` again if the statement has turned out to need autocommit.
func (g *Guard) Query(ctx context.Context, statement Statement, send Send) (Finish, error) {
	finish, err := g.Start(ctx, statement)
	if err != nil {
		return nil, err
	} else if finish == nil {
		_, err := send(false)
		g.Writes.Note(statement, err)
		return nil, g.Observe(ctx, err)
	}
	isInOwnTransaction := g.status == statusOpen
	finish, err = g.send(finish, send)
	if isInOwnTransaction && needsAutocommit(err) {
		var leases []*lease.Lease
		if leases, err = g.leases(ctx); err != nil {
			return nil, err
		} else if finish, err = g.startSession(ctx, leases); err == nil {
			finish, err = g.send(finish, send)
		}
	}
	return finish, g.Observe(ctx, err)
}

// needsAutocommit reports whether Postgres has refused a statement because of the transaction block.
func needsAutocommit(err error) bool {
	state := lease.SQLState(err)
	return state == "25001" || state == "2D000"
}

// send closes the connection after a panic: the guard's transaction would swallow later writes.
func (g *Guard) send(finish Finish, send Send) (Finish, error) {
	hasReturned := false
	defer func() {
		if !hasReturned {
			g.conn.Discard()
		}
	}()
	hasMore, err := send(true)
	if hasReturned = true; hasMore {
		return finish, nil
	}
	return nil, finish(err)
}

// Start guards the next statement. The result is nil if nothing is left to do after that statement.
func (g *Guard) Start(ctx context.Context, statement Statement) (_ Finish, err error) {
	defer func() { err = g.Observe(ctx, err) }()
	if statement.isControl {
		g.note(statement)
		return nil, nil
	}
	leases, err := g.leases(ctx)
	if err != nil {
		return nil, err
	} else if len(leases) == 0 {
		g.note(statement)
		return nil, nil
	}
	isOpen, err := g.isInTransaction(ctx)
	switch {
	case err != nil:
		return nil, err
	case isOpen && statement.hasBoundary:
		return nil, fmt.Errorf("%w: it goes on after the end of the transaction, or after a rollback. "+
			"Send its parts one by one", lease.ErrUnguardable)
	case isOpen:
		err := g.enter(ctx, leases, statement.preamble)
		g.note(statement)
		return nil, err
	case statement.hasBoundary, statement.isProcedure && g.requireDirect(ctx) == nil:
		return g.startSession(ctx, leases)
	default:
		return g.startTransaction(ctx, leases, statement.preamble)
	}
}

// Enter has the application's transaction enter the fences now, for statements that the guard will not see.
func (g *Guard) Enter(ctx context.Context) error {
	if g.tx == nil {
		return nil
	}
	leases, err := g.leases(ctx)
	if err != nil || len(leases) == 0 {
		return err
	}
	isOpen, err := g.isInTransaction(ctx)
	if isOpen {
		err = g.enter(ctx, leases, nil)
	}
	return g.Observe(ctx, err)
}

func (g *Guard) leases(ctx context.Context) ([]*lease.Lease, error) {
	if g.tx == nil {
		return g.policy.Leases(ctx)
	}
	return g.policy.extend(ctx, &g.tx.scope)
}

func (g *Guard) note(statement Statement) {
	switch {
	case statement.endsTransaction:
		g.Close()
	case statement.hasBoundary:
		g.Forget()
	case !statement.keepsTransaction:
		g.entered = nil
	}
}

func (g *Guard) isInTransaction(ctx context.Context) (bool, error) {
	status := cmp.Or(g.conn.TxStatus(), g.status)
	if status == statusUnknown {
		// A local setting outlasts its statement only in a transaction block.
		if _, err := g.conn.Query(ctx, "select set_config('fencegate.probe', 'open', true)"); err != nil {
			return false, err
		}
		row, err := g.conn.Query(ctx, "select coalesce(current_setting('fencegate.probe', true), '')")
		if err != nil {
			return false, err
		}
		if status = statusIdle; row[0] == "open" {
			status = statusOpen
		}
	}
	if status == statusIdle {
		g.Close()
	}
	g.status = status
	return status != statusIdle, nil
}

// enter lets the application's transaction write under the leases.
func (g *Guard) enter(ctx context.Context, leases []*lease.Lease, preamble preamble) error {
	missing := slices.DeleteFunc(slices.Clone(leases), func(l *lease.Lease) bool {
		return slices.Contains(g.entered, l)
	})
	// A failed transaction runs no statement. The application gets that error from its own.
	if len(missing) == 0 || g.status == statusFailed {
		return nil
	}
	if err := preamble.send(ctx, g.conn); err != nil {
		return err
	}
	pid, err := g.admit(ctx, missing, g.conn.Query)
	if err != nil {
		return err
	}
	g.entered = append(g.entered, missing...)
	if pid == "" { // A transaction on a standby has no write to lose, and holds up no release.
		return nil
	}
	if len(g.registered) == 0 {
		g.Writes.clear()
	}
	open := lease.Transaction{PID: pid, Context: context.Background(), HasWritten: g.Writes.hasWritten.Load}
	if g.tx != nil {
		open.Context = g.tx.lifetime
	}
	for _, l := range missing {
		l.AddTransaction(g, open)
		if !slices.Contains(g.registered, l) {
			g.registered = append(g.registered, l)
		}
	}
	return nil
}

type queryFunc func(ctx context.Context, sql string, args ...string) ([]string, error)

// admit enters the fences, and returns the id of the server process, or "" on a standby. It begins with
// `try_enter`, because a refusal would abort the transaction. After a restart, a renewal is the remedy.
func (g *Guard) admit(ctx context.Context, leases []*lease.Lease, query queryFunc) (pid string, _ error) {
	tokens := Tokens(leases)
	sql := "select " + tokens.UnlessOnStandby("try_enter") + ", pg_backend_pid()::text"
	row, err := query(ctx, sql, tokens.Lists()...)
	if err != nil {
		return "", lease.NameMissingGrant(err)
	} else if row[0] == "standby" {
		return "", nil
	} else if row[0] == "true" {
		return row[1], nil
	}
	// At read committed a refusal is final, even if a former primary still renews the lease.
	isSnapshotFixed, err := hasFixedSnapshot(ctx, g.conn)
	if err != nil {
		return "", err
	}
	for _, l := range leases {
		lives, err := l.Revive(ctx)
		if err != nil {
			return "", err
		}
		token, err := g.callEach(ctx, "enter", l)
		if lives && lease.IsRefusal(err) && isSnapshotFixed {
			return "", fmt.Errorf("fencegate: the snapshot is older than the lease: begin again: %w", err)
		} else if err != nil {
			return "", l.Refused(token, err)
		}
	}
	return row[1], nil
}

// callEach calls an SQL function with one token after the other, and returns the token for which it failed.
func (g *Guard) callEach(ctx context.Context, function string, l *lease.Lease) (lease.Token, error) {
	for _, token := range l.Tokens() {
		sql, args := lease.Tokens{token}.Call(function)
		if _, err := g.conn.Query(ctx, sql, args...); err != nil {
			return token, err
		}
	}
	return lease.Token{}, nil
}
