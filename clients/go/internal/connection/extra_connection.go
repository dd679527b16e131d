package connection

import (
	"context"
	"time"
)

// Acquisitions may use all connections of a pool, and a blocked fence can keep them for seconds. Other
// requests, such as releases, then get one extra connection. It is closed as soon as none of them waits,
// because the role's connection limit may leave no room for both it and the connection for renewals.

// extraConnectionDelay saves the login if the acquisitions are not blocked.
const extraConnectionDelay = 100 * time.Millisecond

type extraState int

const (
	extraClosed extraState = iota
	extraOpening
	extraOpen
)

// awaitSlot stays in the queue while the extra connection opens, so a slow or rejected login does no harm.
func (p *Pool) awaitSlot(ctx context.Context, timeout time.Duration) error {
	if !p.isForAcquisitions {
		p.addWaiting(1)
		defer p.addWaiting(-1)
		defer time.AfterFunc(extraConnectionDelay, p.openExtraIfNeeded).Stop()
	}
	return p.await(ctx, p.slots, timeout)
}

func (p *Pool) addWaiting(change int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting += change
}

func (p *Pool) openExtraIfNeeded() {
	p.mu.Lock()
	if p.extra != extraClosed || len(p.turns) < cap(p.turns) {
		p.mu.Unlock()
		return
	}
	p.extra = extraOpening
	p.mu.Unlock()

	conn, err := Connect(context.Background(), p.connector, RequestTimeout)
	p.mu.Lock()
	if err != nil {
		p.extra = extraClosed
		p.mu.Unlock()
		return
	}
	p.extra = extraOpen
	p.idle = append(p.idle, conn)
	p.mu.Unlock()
	p.freeSlot()
}

// freeSlot passes a slot on. If the extra connection is no longer needed, it closes a connection instead.
func (p *Pool) freeSlot() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.extra != extraOpen || p.waiting > 0 {
		<-p.slots
		return
	}
	p.extra = extraClosed
	if len(p.idle) > 0 {
		go p.idle[0].Discard()
		p.idle = p.idle[1:]
	}
}
