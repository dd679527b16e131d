package service

import (
	"context"
	"sync"
)

// localQueues has the goroutines that want the same lock take turns, so that only one asks the database.
type localQueues struct {
	mu    sync.Mutex
	byKey map[string]*localQueue
}

type localQueue struct {
	turn    chan struct{}
	members int
}

// awaitTurn returns the function that ends the caller's turn, or nil if ctx ends first.
func (q *localQueues) awaitTurn(ctx context.Context, key string) (endTurn func()) {
	queue := q.count(key, 1)
	endTurn = func() {
		<-queue.turn
		q.count(key, -1)
	}
	select {
	case queue.turn <- struct{}{}: // Also if ctx has ended.
		return endTurn
	default:
	}
	select {
	case queue.turn <- struct{}{}:
		return endTurn
	case <-ctx.Done():
		q.count(key, -1)
		return nil
	}
}

// count adds or removes a member. A queue exists while it has members.
func (q *localQueues) count(key string, change int) *localQueue {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.byKey == nil {
		q.byKey = map[string]*localQueue{}
	}
	queue := q.byKey[key]
	if queue == nil {
		queue = &localQueue{turn: make(chan struct{}, 1)}
		q.byKey[key] = queue
	}
	if queue.members += change; queue.members == 0 {
		delete(q.byKey, key)
	}
	return queue
}
