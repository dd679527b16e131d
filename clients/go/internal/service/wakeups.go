package service

import (
	"crypto/sha256"
	"encoding/hex"
	"sync"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
)

const reconnectPause = 5 * time.Second

// wakeups passes the notification of a release to its waiter. That only ends a pause early: waiters poll.
type wakeups struct {
	service *Service

	mu          sync.Mutex
	waiters     map[string]chan struct{}
	isListening bool
}

func newWakeups(service *Service) *wakeups {
	return &wakeups{service: service, waiters: map[string]chan struct{}{}}
}

func (w *wakeups) subscribe(nonce string) (wake <-chan struct{}, unsubscribe func()) {
	hash := sha256.Sum256([]byte(nonce))
	key, channel := hex.EncodeToString(hash[:8]), make(chan struct{}, 1) // As fencegate.wake_key.
	w.mu.Lock()
	defer w.mu.Unlock()
	w.waiters[key] = channel
	return channel, func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.waiters, key)
	}
}

// listen starts the listener unless it runs. Waiters call it before each pause.
func (w *wakeups) listen() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isListening {
		return
	}
	w.isListening = true
	w.service.inBackground(func() {
		if err := connection.Listen(w.service.open, w.service.connector, w.hasWaiters, w.wake); err != nil {
			w.service.logger().Debug("waiting for locks without notifications", "error", err)
			if err == connection.ErrCannotListen {
				return // It is never started again.
			}
			Sleep(w.service.open, reconnectPause, nil)
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.isListening = false
	})
}

func (w *wakeups) wake(key string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	signal(w.waiters[key])
}

func (w *wakeups) hasWaiters() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.waiters) > 0
}
