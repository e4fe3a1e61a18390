package latch

import (
	"errors"
	"runtime"
	"slices"
	"testing"
	"weak"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
)

// TestCommitCostIsLinear: a commit that takes the place of its client latch does not follow the links between the waiters,
// whose number is quadratic.
func TestCommitCostIsLinear(t *testing.T) {
	const waiters = 16
	table, hot := New(nil), []conflict.Access{conflict.Key([]byte("hot"), true)}
	add := func(q Request) {
		if _, err := table.addOrShare(q); err != nil {
			t.Fatal(err)
		}
	}
	for i := range uint64(waiters) {
		add(Request{ID: ID{ClientLatch: i + 1}, Accesses: hot, Waits: true})
	}

	// Following this link panics.
	table.latches[ID{ClientLatch: waiters}].waiters = []*latch{nil}

	// The commit also reads a key that it has not latched, and that another transaction reads too.
	other := conflict.Key([]byte("other"), false)
	add(Request{ID: ID{Txn: fsm.TxnID{Term: 2}}, Age: youngest, Accesses: []conflict.Access{other}})

	commit := ID{Txn: fsm.TxnID{Term: 1}}
	add(Request{ID: commit, Accesses: append(hot, other), OwnClientLatch: 1})
	if got := len(table.latches[commit].waiters); got != waiters-1 {
		t.Errorf("got %d latches behind the commit, want %d", got, waiters-1)
	}
}

// TestAbandonedWaitersAreFreed: a prepared transaction keeps its latch for as long as its anchor has no quorum. Requests
// that stop waiting for it must not accumulate, nor keep their keys, which share memory with the whole message.
func TestAbandonedWaitersAreFreed(t *testing.T) {
	table := newTable()
	prepared := ID{Txn: fsm.TxnID{Seq: 1}}
	table.Grant(Request{ID: prepared, Accesses: conflict.Everything()})

	const keyBytes = 64
	addWrite := func(key []byte) *latch {
		accesses := []conflict.Access{conflict.Key(key, true /* write */)}
		l, err := table.addOrShare(Request{ID: table.NewWriteID(), Accesses: accesses, Waits: true})
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	patient := addWrite(make([]byte, keyBytes))

	var keys []weak.Pointer[byte]
	for range 1000 {
		key := make([]byte, keyBytes)
		keys = append(keys, weak.Make(&key[0]))
		table.ReleaseShare(addWrite(key).ID)
	}

	runtime.GC()
	retained := slices.DeleteFunc(keys, func(key weak.Pointer[byte]) bool { return key.Value() == nil })
	if len(retained) > 0 {
		t.Errorf("got %d keys of abandoned requests in memory, want none", len(retained))
	}
	if got := len(table.latches[prepared].waiters); got > 8 {
		t.Errorf("got %d links for one waiter, want at most 8", got)
	}

	table.Release(prepared)
	select {
	case <-patient.granted:
	default:
		t.Error("the remaining waiter was not granted its latch")
	}
}

// TestLinksAreBounded: the queue of a hot key stops growing before its links exhaust the memory. The key's holder can
// still write, and requests for other keys can still wait.
func TestLinksAreBounded(t *testing.T) {
	table := newTable()
	var ids []ID
	add := func(key string, ownLatch uint64) error {
		ids = append(ids, ID{ClientLatch: uint64(len(ids) + 1)})
		accesses := []conflict.Access{conflict.Key([]byte(key), true /* write */)}
		_, err := table.addOrShare(Request{ID: ids[len(ids)-1], Accesses: accesses, Waits: true, OwnClientLatch: ownLatch})
		return err
	}

	var err error
	for err == nil && len(ids) < 3000 {
		err = add("hot", 0)
	}
	if !errors.Is(err, ErrFull) || len(ids) < 2800 {
		t.Fatalf("got %v after %d waiters, want ErrFull after about 2,900", err, len(ids))
	}
	if err := errors.Join(add("hot", 1), add("cold", 0), add("cold", 0)); err != nil {
		t.Errorf("the holder or another key was rejected: %v", err)
	}

	slices.Reverse(ids[len(ids)/2:]) // these leave before their blockers
	for _, id := range ids {
		table.Release(id)
	}
	if table.links != 0 {
		t.Errorf("got %d links in an empty table", table.links)
	}
}
