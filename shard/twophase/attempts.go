package twophase

import (
	"container/list"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
)

// attempts tracks the transaction attempts that this leader has started but not yet decided.
//
// Attempts have increasing sequence numbers within a term, and all attempts below the floor have finished. Participants
// receive the floor, so that they can forget those attempts.
type attempts struct {
	shard uint32

	mu      sync.Mutex // guards what follows
	term    uint64     // term of all attempts here
	lastSeq uint64     // last sequence number assigned
	live    map[uint64]*list.Element
	list    list.List // live attempts (*attempt), by ascending number
}

// attempt is one attempt at a transaction.
type attempt struct {
	id    fsm.TxnID
	txn   *Txn
	since time.Time
}

func newAttempts(shard uint32) attempts {
	return attempts{shard: shard, live: make(map[uint64]*list.Element)}
}

// begin starts an attempt, and returns the floor. ok is false if a later term has begun.
func (a *attempts) begin(term uint64, txn *Txn) (id fsm.TxnID, floor uint64, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if term < a.term {
		return id, 0, false
	}
	if term > a.term {
		a.term = term
		a.live = make(map[uint64]*list.Element)
		a.list.Init()
	}

	a.lastSeq++
	id = fsm.TxnID{
		AnchorSlot:  uint32(txn.Slot),
		AnchorShard: a.shard,
		Term:        term,
		Seq:         a.lastSeq,
	}
	a.live[a.lastSeq] = a.list.PushBack(&attempt{id: id, txn: txn, since: time.Now()})
	return id, a.lowestLive(), true
}

// end ends an attempt that is decided, or never will be. An attempt whose decision may still be committed must not end:
// the next leader may have the decision. It is live until its term is over.
func (a *attempts) end(id fsm.TxnID) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if e, ok := a.live[id.Seq]; ok && id.Term == a.term {
		a.list.Remove(e)
		delete(a.live, id.Seq)
	}
}

// lowestLive returns the lowest number that may be live. The caller holds mu.
func (a *attempts) lowestLive() uint64 {
	if e := a.list.Front(); e != nil {
		return e.Value.(*attempt).id.Seq
	}
	return a.lastSeq + 1
}

// floor returns the lowest sequence number that may be live in term, or 0 if unknown.
func (a *attempts) floor(term uint64) uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	if term != a.term {
		return 0
	}
	return a.lowestLive()
}

// isLive reports whether an attempt has started and not ended.
func (a *attempts) isLive(id fsm.TxnID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	_, ok := a.live[id.Seq]
	return ok && id.Term == a.term
}

// hasEnded reports whether an attempt has ended before its term.
func (a *attempts) hasEnded(id fsm.TxnID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return id.Term == a.term && a.live[id.Seq] == nil
}

// liveIn returns the live attempts of a term, oldest first.
func (a *attempts) liveIn(term uint64) (result []*attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.term != term {
		return nil
	}
	for e := a.list.Front(); e != nil; e = e.Next() {
		result = append(result, e.Value.(*attempt))
	}
	return result
}
