package guard

import (
	"context"
	"fmt"
	"slices"
)

// The statements for a session whose connection the application has. They do not call enter_session, because
// that writes a row, and so would turn a transaction that only reads into one with uncommitted writes. They
// also need no grant, which the transaction's role may lack by now.
const (
	lockForSession = `select pg_advisory_lock_shared(%d),
		set_config('fencegate.token', current_setting('fencegate.token'), false)`
	unlockForSession = "select pg_advisory_unlock_shared(%d)"
)

// ExtendToSession has the session keep the tokens that its open transaction has presented, and their locks.
// A successor then disconnects the session even if the application has ended that transaction unnoticed.
// Behind a pooler and on a standby, it does nothing.
//
// Call [Guard.ResetSession] before the connection goes back to its pool.
func (g *Guard) ExtendToSession(ctx context.Context) {
	missing := slices.DeleteFunc(Tokens(g.entered).LockKeys(), func(key int64) bool {
		return slices.Contains(g.sessionLocks, key)
	})
	if len(missing) == 0 || g.conn.TxStatus() != statusOpen || g.requireDirect(ctx) != nil {
		return
	}
	for _, key := range missing {
		if g.conn.Exec(ctx, fmt.Sprintf(lockForSession, key)) != nil {
			g.conn.Discard()
			return
		}
		g.sessionLocks = append(g.sessionLocks, key)
	}
}

// ResetSession undoes [Guard.ExtendToSession]. If it cannot, it closes the connection, whose next user would
// otherwise write with the tokens.
func (g *Guard) ResetSession(ctx context.Context) {
	if len(g.sessionLocks) == 0 {
		return
	}
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	isReset := g.conn.TxStatus() == statusIdle && g.conn.Exec(ctx, "reset fencegate.token") == nil
	for _, key := range g.sessionLocks {
		isReset = isReset && g.conn.Exec(ctx, fmt.Sprintf(unlockForSession, key)) == nil
	}
	if g.sessionLocks = nil; !isReset {
		g.conn.Discard()
	}
}
