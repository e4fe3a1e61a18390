package latch

import (
	"runtime"
	"testing"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
)

// TestCommitCostIsLinear: taking the place of a client latch costs a constant amount per waiter. The test measures the
// memory of the walk, which unlike its time does not depend on the host's load.
func TestCommitCostIsLinear(t *testing.T) {
	const waiters, maxBytesPerWaiter = 1024, 1000
	table, hot := New(nil), []conflict.Access{conflict.Key([]byte("hot"), true)}
	add := func(q Request) {
		if _, err := table.addOrShare(q); err != nil {
			t.Fatal(err)
		}
	}
	for i := range uint64(waiters) {
		add(Request{ID: ID{ClientLatch: i + 1}, Accesses: hot, AlwaysWaits: true})
	}

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	add(Request{ID: ID{Txn: fsm.TxnID{Term: 1}}, Accesses: hot, OwnClientLatch: 1})
	runtime.ReadMemStats(&after)

	if got := (after.TotalAlloc - before.TotalAlloc) / waiters; got > maxBytesPerWaiter {
		t.Errorf("got %d bytes per waiter, want at most %d", got, maxBytesPerWaiter)
	}
}
