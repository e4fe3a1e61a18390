// Package notify wakes goroutines that wait for a change.
//
// [Signal] wakes all of them. [Wake] wakes the one goroutine that owns a channel.
// Neither blocks, and neither carries data: a goroutine that wakes up has to check the state again.
package notify

import (
	"context"
	"sync"
	"time"
)

// Signal wakes all goroutines that wait for the next change of something. Its
// zero value is ready for use, and it is safe for concurrent use. It must not be
// copied.
//
// A waiting goroutine has to call Wait before it checks the state. Otherwise it would
// miss a change between the check and the call:
//
//	for {
//		changed := signal.Wait()
//		if ready() {
//			return nil
//		}
//		select {
//		case <-changed:
//		case <-ctx.Done():
//			return context.Cause(ctx)
//		}
//	}
//
// The other side has to change the state before it calls Notify.
type Signal struct {
	mu   sync.Mutex
	next chan struct{} // closed by the next Notify; nil if there are no waiters
}

// Wait returns a channel that is closed by the next Notify.
func (s *Signal) Wait() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		s.next = make(chan struct{})
	}
	return s.next
}

// Notify wakes all waiting goroutines. It is cheap if there are none.
func (s *Signal) Notify() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next != nil {
		close(s.next)
		s.next = nil
	}
}

// Wake wakes the goroutine that receives from c, without blocking. c must have a capacity of 1. If the goroutine is busy, it
// receives a single value afterwards, however often Wake was called.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Pause sleeps for d. It returns ctx.Err() if ctx is done first.
func Pause(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
