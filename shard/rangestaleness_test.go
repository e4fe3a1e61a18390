package shard

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestStalenessBelowPrepare: a stale range reads at the revision of a prepare. That hides an earlier transaction if its
// anchor's clock was ahead, so the staleness covers that transaction even after it is resolved.
func TestStalenessBelowPrepare(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		prove := func() {
			if err := c.leader(1).Linearize(t.Context()); err != nil {
				t.Fatal(err)
			}
		}

		prove()
		earlier := &logpb.Prepare{Txn: &logpb.Txn{Then: newPutWrites(c.keyInShard(1, 0))}}
		c.prepareForShard3(1, 1, earlier)
		acknowledged := time.Now()
		time.Sleep(time.Second)
		prove()
		readAt := c.prepareForShard3(1, 2, &logpb.Prepare{Txn: &logpb.Txn{Then: newPutWrites(c.keyInShard(1, 1))}})
		time.Sleep(10 * time.Millisecond)
		c.mustExecute(1, &logpb.Command{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: earlier.Id, Committed: true, Revision: readAt + 1}}})
		time.Sleep(time.Second)

		for name, n := range c.nodes {
			r, _ := n.Replica(1)
			if got := r.FSM().Intents().All(); len(got) != 1 || got[0].ID == fsm.TxnIDOf(earlier.Id) {
				t.Fatalf("%s: got intents %v, want only the later one", name, got)
			}
			want := time.Since(acknowledged)
			if got, known := r.Staleness(conflict.Range(nil, nil, false)); !known || got < want || got > want+time.Second {
				t.Errorf("%s: got staleness %v (known: %t), want just over %v", name, got, known, want)
			}
		}
	})
}
