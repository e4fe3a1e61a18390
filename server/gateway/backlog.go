package gateway

import (
	"sync/atomic"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// Events queue up in a gateway while a client reads more slowly than its watches receive them. Whenever a queue changes
// size, watchBacklog.resize decides whether it may:
//
//  1. A queue of up to freeBacklogBytes is always allowed.
//  2. A larger queue is charged: its size is reserved in the node's memory budget.
//  3. If that fails, an empty queue may still take one batch as an overdraft (see maxOverdraftBytes).
//  4. Otherwise, the new size is rejected.
//
// A client that keeps up empties its queues, so step 3 lets it make progress while slow clients hold all the memory.

const (
	// The events that queue up for the watchers of a port may use 1/backlogDivisor of the budget. They can be read again, so
	// they must not crowd out connections and watches.
	backlogDivisor = 8
	// freeBacklogBytes of each watch are not charged, so that most events are delivered without locking the budget.
	freeBacklogBytes = 1 << 10
	// When memory is exhausted, a watch still accepts one uncharged batch of events, as long as its stream holds less than
	// maxOverdraftBytes of such batches. This keeps slow clients from starving the others.
	maxOverdraftBytes = 64 << 10
)

// Backlog limits the queued events of the watches that share a stream. It is safe for concurrent use.
type Backlog struct {
	caches    *memory.Consumer
	host      string
	overdraft atomic.Int64
}

// NewBacklog returns the backlog for a stream of a host.
func (m *Memory) NewBacklog(host string) *Backlog { return &Backlog{caches: m.Caches, host: host} }

// Quota returns the option that adds one watch to the backlog.
func (b *Backlog) Quota() client.WatchOption { return client.BufferQuota(b.newWatch().resize) }

// watchBacklog is the part of a Backlog for one watch.
type watchBacklog struct {
	stream      *Backlog
	reservation memory.Reservation
	bytes       int // size of the queued events
	overdraft   int // this watch's part of stream.overdraft
}

func (b *Backlog) newWatch() *watchBacklog {
	return &watchBacklog{stream: b, reservation: b.caches.For(b.host)}
}

// resize sets the size of the queued events, and reports whether the watch may hold that much.
func (w *watchBacklog) resize(bytes int) bool {
	overdraft := 0
	if !w.charge(bytes) {
		if w.bytes > 0 || w.stream.overdraft.Load() >= maxOverdraftBytes {
			return false
		}
		overdraft = bytes
	}

	if overdraft != w.overdraft {
		w.stream.overdraft.Add(int64(overdraft - w.overdraft))
	}
	w.bytes = bytes
	w.overdraft = overdraft
	return true
}

func (w *watchBacklog) charge(bytes int) bool {
	if bytes <= freeBacklogBytes {
		w.reservation.Release()
		return true
	}

	caches := w.stream.caches
	grows := bytes > w.reservation.Bytes()
	if grows && caches.Used() > caches.Budget().Limit()/backlogDivisor {
		return false
	}
	return w.reservation.TryResize(bytes)
}
