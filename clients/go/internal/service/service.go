// Package service acquires, renews and releases leases.
//
//	postgres.go       a lease that Postgres grants: acquisition.go waits for it, renewer.go keeps it
//	job.go            the same for a job, which has no place in the queue
//	verdict.go        the end of a job, which the database judges
//	external.go       a lease for a lock that the caller holds in another service: takeovers.go polls it
//	outer.go          the lease of another process: of `fencegate run`, or an adopted one
//	releaser.go       the end of all leases but those of another process
package service

import (
	"context"
	"database/sql/driver"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

// maxRequests limits the connections that acquire and release. The renewer and the listener have one each.
const maxRequests = 3

// Service gives out the leases of one database. It implements [lease.Database].
type Service struct {
	connector driver.Connector
	logger    func() *slog.Logger
	pool      *connection.Pool
	renewer   *renewer
	releaser  *releaser
	takeovers *takeovers
	wakeups   *wakeups
	refusals  *refusals
	queues    localQueues
	identity  atomic.Pointer[identity]
	// The same pool, for requests that must not hold up the releases of holders.
	acquisitions *connection.Pool
	// How many requests wait to be undone after an outage.
	undos atomic.Int32

	// Ends with Close.
	open       context.Context
	markClosed context.CancelFunc

	mu         sync.Mutex
	background sync.WaitGroup
}

// New returns a service that connects at its first request.
func New(connector driver.Connector, logger func() *slog.Logger) *Service {
	s := &Service{connector: connector, logger: logger, pool: connection.NewPool(connector, maxRequests)}
	s.acquisitions = s.pool.ForAcquisitions()
	s.open, s.markClosed = context.WithCancel(context.Background())
	s.renewer, s.releaser = newRenewer(s), newReleaser(s)
	s.wakeups, s.refusals = newWakeups(s), newRefusals(s)
	s.takeovers = &takeovers{service: s}
	return s
}

// Close ends all waits, releases all leases, and closes the connections.
func (s *Service) Close() error {
	s.mu.Lock()
	s.markClosed()
	s.mu.Unlock()
	s.background.Wait()

	err := s.releaser.close()
	s.refusals.report()
	s.pool.Close()
	s.renewer.pool.Close()
	return err
}

// IsClosed reports whether Close was called.
func (s *Service) IsClosed() bool { return s.open.Err() != nil }

// obtain returns as soon as ctx ends, but lets `get` go on: its request may still be granted. That lease is
// released, or other clients would wait for it.
func (s *Service) obtain(
	ctx context.Context, get func(context.Context) (*lease.Lease, error),
) (*lease.Lease, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	wanted, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.open, cancel)()
	var granted *lease.Lease
	var err error
	delivered := make(chan struct{})
	s.inBackground(func() {
		granted, err = get(wanted)
		select {
		case delivered <- struct{}{}:
		case <-wanted.Done():
			if granted != nil {
				granted.Lose("was granted too late")
				_ = granted.Release(lease.Unused)
			}
		}
	})
	select {
	case <-delivered:
		if err == nil || wanted.Err() == nil {
			return granted, err
		}
	case <-wanted.Done():
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return nil, lease.ErrClosed
}

// inBackground starts a goroutine for which Close waits. After Close it starts none.
func (s *Service) inBackground(task func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.IsClosed() {
		s.background.Add(1)
		go func() {
			defer s.background.Done()
			task()
		}()
	}
}

// Sleep ends early with the context, or when `wake` has a value.
func Sleep(ctx context.Context, duration time.Duration, wake <-chan struct{}) {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-wake:
	case <-ctx.Done():
	}
}

// signal puts a value into a channel of capacity one, unless it has one.
func signal(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// DefaultLabel names the process. It leaves out the arguments, which may have secrets.
var DefaultLabel = sync.OnceValue(func() string {
	host, _ := os.Hostname()
	label := fmt.Sprintf("%s on %s (process %d)", filepath.Base(os.Args[0]), host, os.Getpid())
	return strings.ToValidUTF8(label, "?")
})
