package tests

import (
	"context"
	"os"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fenceetcd"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// holder has a mutex, or has won an election.
type holder struct {
	session *concurrency.Session
	key     string
	do      func(fencegate.Work) error
}

func newSession(t *testing.T) *concurrency.Session {
	endpoint := strings.TrimPrefix(os.Getenv("LOCKS_URL"), "etcd://")
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
	t.Cleanup(func() { _ = client.Close() })
	return must(concurrency.NewSession(client))
}

type acquireFunc func(*concurrency.Session) holder

func forMutexAndElection(t *testing.T, test func(*testing.T, *fixture, acquireFunc)) {
	t.Run("mutex", func(t *testing.T) {
		f := parallel(t)
		test(t, f, func(session *concurrency.Session) holder {
			mutex := concurrency.NewMutex(session, f.name)
			expect(t, mutex.Lock(t.Context()), nil)
			return holder{session, mutex.Key(), func(work fencegate.Work) error {
				return fenceetcd.Mutex(t.Context(), f.locks, f.name, session, mutex, work)
			}}
		})
	})
	t.Run("election", func(t *testing.T) {
		f := parallel(t)
		test(t, f, func(session *concurrency.Session) holder {
			election := concurrency.NewElection(session, f.name)
			expect(t, election.Campaign(t.Context(), "value"), nil)
			return holder{session, election.Key(), func(work fencegate.Work) error {
				return fenceetcd.Election(t.Context(), f.locks, f.name, session, election, work)
			}}
		})
	})
}

func TestEtcdTokenHasTheCreateRevisionAndIsReleased(t *testing.T) {
	forMutexAndElection(t, func(t *testing.T, f *fixture, acquire acquireFunc) {
		h := acquire(newSession(t))
		expect(t, h.do(func(ctx context.Context) error {
			key := must(h.session.Client().Get(ctx, h.key)).Kvs[0]
			equal(t, fencegate.FromContext(ctx).Number(), key.CreateRevision)
			return f.write(ctx)
		}), nil)
		equal(t, f.written(), 1)
		equal(t, f.isHeld(), false)
	})
}

func TestEtcdFormerHolderIsRefused(t *testing.T) {
	forMutexAndElection(t, func(t *testing.T, f *fixture, acquire acquireFunc) {
		first := acquire(newSession(t))
		expect(t, first.do(func(ctx context.Context) error {
			// The session lives on, so the holder notices nothing.
			must(first.session.Client().Delete(ctx, first.key))
			expect(t, acquire(newSession(t)).do(f.write), nil)
			return f.write(ctx)
		}), fencegate.ErrLeaseLost)
		equal(t, f.written(), 1)
	})
}

func TestEtcdFormerHolderCannotTakeTheFenceBack(t *testing.T) {
	forMutexAndElection(t, func(t *testing.T, f *fixture, acquire acquireFunc) {
		first := acquire(newSession(t))
		must(first.session.Client().Delete(t.Context(), first.key))
		expect(t, acquire(newSession(t)).do(func(ctx context.Context) error {
			// As a waiter with the same session would.
			must(first.session.Client().Put(ctx, first.key, "", clientv3.WithLease(first.session.Lease())))
			expect(t, first.do(f.write), fencegate.ErrLeaseLost)
			return f.write(ctx)
		}), nil)
		equal(t, f.written(), 1)
	})
}

func TestEtcdContextEndsWithTheSession(t *testing.T) {
	forMutexAndElection(t, func(t *testing.T, _ *fixture, acquire acquireFunc) {
		h := acquire(newSession(t))
		expect(t, h.do(func(ctx context.Context) error {
			expect(t, h.session.Close(), nil)
			return untilDone(ctx)
		}), fencegate.ErrLeaseLost)
	})
}

// The first holder stalls between the confirmation of its lock and its request to Postgres.
func TestLateTakeChangesNothing(t *testing.T) {
	f := parallel(t)
	hasStalled := false
	confirm := func(ctx context.Context) (int64, error) {
		if hasStalled {
			return 0, concurrency.ErrSessionExpired
		}
		hasStalled = true
		return 0, only(admin.Exec("select fencegate.take($1)", f.name))
	}
	expect(t, f.locks.Take(t.Context(), f.name, confirm, f.write), fencegate.ErrLeaseLost)
	equal(t, f.written(), 0)
}

func TestTakeAcceptsACounterThatBeginsAt1(t *testing.T) {
	f := parallel(t)
	// As in a database whose idle fences were deleted.
	const insert = "insert into fencegate.current_token (name, number) values ($1, 7)"
	expect(t, only(admin.Exec(insert, f.name)), nil)
	for _, number := range []int64{1, 2, 0} {
		confirm := func(context.Context) (int64, error) { return number, nil }
		expect(t, f.locks.Take(t.Context(), f.name, confirm, f.write), nil)
	}
}

// Its own lock service is often what a former holder cannot reach.
func TestFormerHolderIsRefusedWithoutAConfirmation(t *testing.T) {
	f, confirmations := parallel(t), 0
	confirm := func(context.Context) (int64, error) {
		confirmations++
		return 0, nil
	}
	expect(t, f.locks.Take(t.Context(), f.name, confirm, func(ctx context.Context) error {
		f.lose()
		return f.write(ctx)
	}), fencegate.ErrLeaseLost)
	equal(t, confirmations, 1)
}
