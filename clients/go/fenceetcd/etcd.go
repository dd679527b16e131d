// Package fenceetcd fences etcd's mutex and election: Postgres refuses the writes of their former holders.
//
// The token's number is the create revision of the holder's key, unless the fence has had a higher one. Give
// each holder a session of its own: two mutexes with the same session and prefix are both locked at once.
package fenceetcd

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"fencegate.invalid/fencegate"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var errNotHeld = errors.New("its key is not the first one in etcd")

// Mutex fences a mutex that you have already locked with this session, and runs the work as
// [fencegate.Client.Take] does. The name is that of the fence. The work's context is cancelled when the
// session ends. Unlock the mutex after Mutex has returned.
func Mutex(
	ctx context.Context, locks *fencegate.Client, name string,
	session *concurrency.Session, mutex *concurrency.Mutex, work fencegate.Work,
) error {
	return take(ctx, locks, name, session, mutex.Key(), mutex.IsOwner(), work)
}

// Election is [Mutex] for an election that the caller has won. Resign after Election has returned.
func Election(
	ctx context.Context, locks *fencegate.Client, name string,
	session *concurrency.Session, election *concurrency.Election, work fencegate.Work,
) error {
	isOwner := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
	return take(ctx, locks, name, session, election.Key(), isOwner, work)
}

func take(
	ctx context.Context, locks *fencegate.Client, name string,
	session *concurrency.Session, key string, isOwner clientv3.Cmp, work fencegate.Work,
) error {
	prefix := key[:strings.LastIndexByte(key, '/')+1]
	confirm := func(ctx context.Context) (int64, error) {
		if prefix == "" {
			return 0, errNotHeld
		}
		// The key alone says nothing: a later waiter with the same session creates it again.
		first := clientv3.OpGet(prefix, clientv3.WithFirstCreate()...)
		response, err := session.Client().Txn(ctx).If(isOwner).Then(first).Commit()
		if err != nil {
			return 0, err
		} else if !response.Succeeded {
			return 0, errNotHeld
		}
		keys := response.Responses[0].GetResponseRange().Kvs
		if len(keys) == 0 || string(keys[0].Key) != key {
			return 0, errNotHeld
		}
		return keys[0].CreateRevision, nil
	}

	lost := fmt.Errorf("%w: the etcd session of the lock %q has ended", fencegate.ErrLeaseLost, name)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		select {
		case <-session.Done():
			cancel(lost)
		case <-ctx.Done():
		}
	}()
	hasEnded := func() bool { return context.Cause(ctx) == lost }
	err := locks.Take(ctx, name, confirm, func(ctx context.Context) error {
		err := work(ctx)
		if err == nil && hasEnded() {
			return lost
		}
		return err
	})
	if err != nil && hasEnded() && !errors.Is(err, fencegate.ErrLeaseLost) {
		return fmt.Errorf("%w: %w", lost, err)
	}
	return err
}
