package store

import (
	"context"
	"sync"
	"sync/atomic"
)

// waiters tracks the pending calls of WaitApplied and NotifyApplied.
type waiters struct {
	count atomic.Int64 // length of list; if it is 0, Commit does not need the lock
	mu    sync.Mutex   // guards list
	list  []waiter
}

type waiter struct {
	index uint64
	ready chan struct{}
}

// add returns a channel that is closed once index has been applied.
func (w *waiters) add(index uint64) chan struct{} {
	ready := make(chan struct{})
	w.mu.Lock()
	w.list = append(w.list, waiter{index, ready})
	w.count.Store(int64(len(w.list)))
	w.mu.Unlock()
	return ready
}

func (w *waiters) remove(ready chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range w.list {
		if w.list[i].ready == ready {
			w.removeAt(i)
			return
		}
	}
}

// removeAt removes element i. The caller holds mu.
func (w *waiters) removeAt(i int) {
	last := len(w.list) - 1
	w.list[i] = w.list[last]
	w.list[last] = waiter{}
	w.list = w.list[:last]
	w.count.Store(int64(last))
}

// wake wakes the callers that wait for indexes up to applied.
func (w *waiters) wake(applied uint64) {
	if w.count.Load() == 0 {
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	for i := len(w.list) - 1; i >= 0; i-- {
		if w.list[i].index <= applied {
			close(w.list[i].ready)
			w.removeAt(i)
		}
	}
}

// NotifyApplied returns a channel that is closed when the entry at index is applied. The caller must call end when it stops
// waiting.
func (s *Store) NotifyApplied(index uint64) (applied <-chan struct{}, end func()) {
	ready := s.appliedWaiters.add(index)
	// Check the index after adding the waiter, because the entry may already have been applied.
	s.appliedWaiters.wake(s.AppliedIndex())
	return ready, func() { s.appliedWaiters.remove(ready) }
}

// WaitApplied waits until the entry at index is applied.
func (s *Store) WaitApplied(ctx context.Context, index uint64) error {
	if s.AppliedIndex() >= index {
		return nil
	}

	applied, end := s.NotifyApplied(index)
	defer end()
	select {
	case <-applied:
		return nil
	case <-s.failed:
		return s.Err()
	case <-s.stop:
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}
