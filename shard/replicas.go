package shard

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/replica"
)

// Replica is this node's replica of a shard.
type Replica = replica.Replica

// replicas is the set of a node's open replicas. Replicas are added and removed while the node runs; one that is being
// opened or closed is not in the set. Safe for concurrent use. get and all take no lock.
type replicas struct {
	mu      sync.Mutex                 // guards changes of set, and closed
	closed  bool                       // the node is closing, so no replica may be added
	set     atomic.Pointer[[]*Replica] // copy-on-write, sorted by shard ID; initially nil
	changes notify.Signal
}

// get returns the replica of a shard.
func (s *replicas) get(shard uint32) (*Replica, bool) {
	sorted := s.all()
	i, ok := findReplica(sorted, shard)
	if !ok {
		return nil, false
	}
	return sorted[i], true
}

// all returns the replicas, sorted by shard id. The slice must not be modified.
func (s *replicas) all() []*Replica {
	if set := s.set.Load(); set != nil {
		return *set
	}
	return nil
}

// add adds a replica, and replaces an earlier one of its shard. It returns false after close, because the replica would
// never be closed.
func (s *replicas) add(r *Replica) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return false
	}

	s.change(func(sorted []*Replica) []*Replica {
		i, ok := findReplica(sorted, r.ID())
		if ok {
			sorted[i] = r
			return sorted
		}
		return slices.Insert(sorted, i, r)
	})
	return true
}

// close makes add fail from now on.
func (s *replicas) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
}

// remove removes the replica of a shard.
func (s *replicas) remove(shard uint32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.change(func(sorted []*Replica) []*Replica {
		return slices.DeleteFunc(sorted, func(r *Replica) bool { return r.ID() == shard })
	})
}

// change calls edit on a copy of the set, and publishes the result. The caller holds mu.
func (s *replicas) change(edit func([]*Replica) []*Replica) {
	edited := edit(slices.Clone(s.all()))
	s.set.Store(&edited)
	s.changes.Notify()
}

// changed returns a channel that is closed at the next change. Call it before all or get.
func (s *replicas) changed() <-chan struct{} { return s.changes.Wait() }

// findReplica returns the index of a shard's replica, or the index at which it would have to be inserted.
func findReplica(sorted []*Replica, shard uint32) (int, bool) {
	return slices.BinarySearchFunc(sorted, shard, func(r *Replica, shard uint32) int {
		return cmp.Compare(r.ID(), shard)
	})
}
