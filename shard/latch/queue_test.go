package latch

import (
	"testing"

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
		add(Request{ID: ID{ClientLatch: i + 1}, Accesses: hot, AlwaysWaits: true})
	}

	// Following this link panics.
	table.latches[ID{ClientLatch: waiters}].waiters = []*latch{nil}

	// The commit also writes a key that it has not latched, and that another client holds.
	other := conflict.Key([]byte("other"), true)
	add(Request{ID: ID{ClientLatch: waiters + 1}, Accesses: []conflict.Access{other}})

	commit := ID{Txn: fsm.TxnID{Term: 1}}
	add(Request{ID: commit, Accesses: append(hot, other), OwnClientLatch: 1, WaitsForClients: true})
	if got := len(table.latches[commit].waiters); got != waiters-1 {
		t.Errorf("got %d latches behind the commit, want %d", got, waiters-1)
	}
}
