package transport

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// terms prevents changes of a replica's term while Raft's fast path handles a heartbeat.
//
// That fast path runs concurrently with Raft's main goroutine, and may store the term of the heartbeat. If the main goroutine
// stored a newer term just before, the newer one would be lost. The node would have voted in the newer term, and still accept
// entries from the leader of the older one. Then two leaders could commit different entries.
type terms struct {
	mu     sync.RWMutex  // read-locked to handle a heartbeat, write-locked to store a new term
	stored atomic.Uint64 // written under mu
}

// keyCurrentTerm is where Raft keeps its term.
const keyCurrentTerm = "CurrentTerm"

// TermStore is the stable store that a replica's Raft writes to. It detects changes of the term. Without it, Raft's main
// goroutine would have to handle all heartbeats.
type TermStore struct {
	raft.StableStore
	Replica *Replica
}

// SetUint64 implements raft.StableStore. A new term waits until no heartbeat is being
// handled. The current term does not wait, because the heartbeats themselves store it.
func (s TermStore) SetUint64(key []byte, value uint64) error {
	if string(key) != keyCurrentTerm {
		return s.StableStore.SetUint64(key, value)
	}

	t := &s.Replica.terms
	if value != t.stored.Load() {
		t.mu.Lock()
		defer t.mu.Unlock() // deferred, because the store may end the goroutine
	}

	if err := s.StableStore.SetUint64(key, value); err != nil {
		return err
	}
	t.stored.Store(value)
	return nil
}

// keep pins the current term until release is called. It does not block: if a new term is being stored, it returns false,
// and release must not be called.
func (t *terms) keep() bool { return t.mu.TryRLock() }

func (t *terms) release() {
	t.mu.RUnlock()
}
