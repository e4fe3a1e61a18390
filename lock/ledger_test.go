package lock

import (
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TestLedgerAfterReload: a replica loads its leases and locks again after each snapshot, which must not count them twice.
func TestLedgerAfterReload(t *testing.T) {
	const user = 7
	leases, _, _ := newLeases(t)
	if _, ok := leases.Grant(0, &logpb.Lease{TtlMs: 1000, Revision: 1, Owner: user}, 1); !ok {
		t.Fatal("the lease was not granted")
	}
	script := newQueueScript(t)
	script.runLine("a wants x")

	for _, c := range []struct {
		name   string
		ledger *Ledger
		load   func() error
		user   uint64
		want   int
	}{
		{"leases", leases.Ledger(), leases.Load, user, LeaseHeapBytes},
		{"locks", script.locks.Ledger(), script.locks.Load, 0, TicketHeapBytes(len("a") + len("x"))},
	} {
		if err := c.load(); err != nil {
			t.Fatal(err)
		}
		if got := c.ledger.Total(); got != c.want {
			t.Errorf("%s: the total is %d bytes after a reload, want %d", c.name, got, c.want)
		}
		if got := c.ledger.Of(c.user); got != c.want {
			t.Errorf("%s: the user is charged %d bytes after a reload, want %d", c.name, got, c.want)
		}
	}
}
