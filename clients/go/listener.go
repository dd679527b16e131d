package fencegate

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"strconv"
	"sync"
	"time"
)

const (
	// After this time without a notification, the listener checks its connection, or ends if none waits.
	listenerIdleTime = 2 * time.Second
	reconnectPause   = 5 * time.Second
)

var errCannotListen = errors.New("notifications need the driver pgx and no pooler")

// listener receives the notifications of releases. They only end a waiter's pause early: it polls anyway.
type listener struct {
	client *Client

	mu        sync.Mutex
	waiters   map[string]chan struct{}
	isStarted bool
}

func newListener(client *Client) *listener {
	return &listener{client: client, waiters: map[string]chan struct{}{}}
}

func (l *listener) subscribe(nonce string) (wake <-chan struct{}, unsubscribe func()) {
	hash := sha256.Sum256([]byte(nonce))
	key, channel := hex.EncodeToString(hash[:8]), make(chan struct{}, 1) // As fencegate.wake_key.
	l.mu.Lock()
	defer l.mu.Unlock()
	l.waiters[key] = channel
	return channel, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.waiters, key)
	}
}

// start is called before each pause.
func (l *listener) start() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isStarted {
		return
	}
	l.isStarted = true
	l.client.inBackground(func() {
		if err := l.listen(l.client.open); err != nil {
			l.client.logger().Debug("waiting for locks without notifications", "error", err)
			if err == errCannotListen {
				return // It is never started again.
			}
			sleep(l.client.open, reconnectPause, nil)
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.isStarted = false
	})
}

func (l *listener) listen(ctx context.Context) error {
	conn, err := connect(ctx, l.client.connector, requestTimeout)
	if err != nil {
		return err
	}
	defer conn.Discard()
	if conn.PID() == 0 {
		return errCannotListen
	}
	for l.hasWaiters() {
		if err := subscribeSession(ctx, conn); err != nil {
			return err
		}
		for isIdle := false; !isIdle; {
			waiting, cancel := context.WithTimeout(ctx, listenerIdleTime)
			key, err := conn.waitForNotification(waiting)
			isIdle = waiting.Err() != nil
			cancel()
			if err != nil && !isIdle {
				return err
			}
			l.mu.Lock()
			signal(l.waiters[key])
			l.mu.Unlock()
		}
	}
	return nil
}

// subscribeSession runs `listen`, unless a pooler would pass that session on to other clients.
func subscribeSession(ctx context.Context, conn *connection) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if pid, err := conn.Ask(ctx, "select pg_backend_pid()::text"); err != nil {
		return err
	} else if pid != strconv.FormatUint(uint64(conn.PID()), 10) {
		return errCannotListen
	}
	return conn.Exec(ctx, "listen fencegate")
}

func (l *listener) hasWaiters() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.waiters) > 0
}
