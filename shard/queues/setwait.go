package queues

import (
	"container/list"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// Each event signals the first waiter of a set, which leaves the line if it finds a message. That consumer may be lost, or have no free
// handler, or take from another shard first. So for as long as the ring has work and no take arrives, the line signals further waiters
// at short intervals, and doubles their number each time. A message wakes one consumer, and gets past a thousand lost ones in 250 ms.

// signalInterval is above a round trip between zones.
const signalInterval = 25 * time.Millisecond

// line has the waiters of a set.
type line struct {
	waiters  list.List   // of *SetWaiter, in the order in which they are signaled
	timer    *time.Timer // nil unless it runs
	toSignal int         // how many it has signaled last, or 0 after a take
}

// SetWaiter is a consumer that waits for a message in any queue of a set.
type SetWaiter struct {
	set      *Set
	signal   chan struct{} // capacity 1
	position *list.Element
}

// Join adds a waiter to the end of the line. The caller calls Find now and after each signal, and finally Leave.
func (s *Set) Join() *SetWaiter {
	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()

	w := &SetWaiter{set: s, signal: make(chan struct{}, 1)}
	w.position = s.line.waiters.PushBack(w)
	if s.hasWork() {
		s.scheduleSignals()
	}
	return w
}

// Signal receives a value when Find must be called again. That includes moves of slots.
func (w *SetWaiter) Signal() <-chan struct{} { return w.signal }

// Leave removes the waiter from the line.
func (w *SetWaiter) Leave() {
	w.set.queues.mu.Lock()
	defer w.set.queues.mu.Unlock()
	w.set.line.waiters.Remove(w.position)
}

// IsDropped reports whether the set finds no more messages, because a leadership has begun or ended since it was opened.
func (s *Set) IsDropped() bool {
	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()
	return s.isDropped
}

// The callers of the following methods hold Queues.mu.

// alert tells the waiters that the set has work.
func (s *Set) alert() {
	s.signal(1)
	s.scheduleSignals()
}

// signal signals the first n waiters.
func (s *Set) signal(n int) {
	for e := s.line.waiters.Front(); e != nil && n > 0; e = e.Next() {
		notify.Wake(e.Value.(*SetWaiter).signal)
		n--
	}
}

func (s *Set) scheduleSignals() {
	l := &s.line
	if l.timer != nil || l.waiters.Len() == 0 {
		return
	}
	l.timer = time.AfterFunc(signalInterval, func() {
		s.queues.mu.Lock()
		defer s.queues.mu.Unlock()
		l.timer = nil
		if !s.hasWork() {
			l.toSignal = 0
			return
		}
		l.toSignal = min(max(2*l.toSignal, 1), l.waiters.Len())
		s.signal(l.toSignal)
		s.scheduleSignals()
	})
}
