package shard

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestTransferBackoffEndsWithTerm: a transfer that Raft rejects because another is in progress does not keep the node
// from transferring its next leadership when it stops.
func TestTransferBackoffEndsWithTerm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		r := c.leader(1)
		preferred := r.Member().Node
		target := c.otherNodes(preferred)[0]

		first := make(chan error, 1)
		go func() { first <- r.Group().TransferToNode(t.Context(), target) }()
		time.Sleep(time.Microsecond)
		if err := r.Group().TransferToNode(t.Context(), target); err == nil {
			t.Fatal("the overlapping transfer succeeded, want a rejection")
		}
		if err := <-first; err != nil {
			t.Fatal(err)
		}

		time.Sleep(10 * time.Second)
		if leader := c.leader(1).Member().Node; leader != preferred {
			t.Fatalf("%s leads, want the preferred leader %s", leader, preferred)
		}
		if err := c.nodes[preferred].HandOverBeforeClose(t.Context()); err != nil {
			t.Errorf("got %v, want a transfer", err)
		}
	})
}

// TestSparseWritesReplaceStuckRaft: Raft is replaced even if no single write waits for longer than a transfer takes.
func TestSparseWritesReplaceStuckRaft(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)

		// Repeated transfers to a follower with a full disk can leave this flag set, but only at random.
		stuck := raftOf(c.leader(1).Group())
		atomic.StoreInt32(unexportedField[int32](stuck, "leaderState", "leadershipTransferInProgress"), 1)

		c.waitUntil(15*time.Second, func() error {
			time.Sleep(2 * time.Second)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := c.leader(1).Propose(ctx, newPutGroup(c.keyInShard(1, 0), nil))
			return err
		})
	})
}

// TestFrequentTransfersKeepRaft: the rejections of separate transfers do not add up to a stuck one.
func TestFrequentTransfersKeepRaft(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)

		for i := range 15 {
			r := c.leader(1)
			before := raftOf(r.Group())
			write := newPutGroup(c.keyInShard(1, 0), nil)
			time.AfterFunc(time.Microsecond, func() { _, _ = r.Propose(t.Context(), write) })
			if err := r.Group().TransferToNode(t.Context(), c.otherNodes(r.Member().Node)[0]); err != nil {
				t.Fatalf("transfer %d: %v", i, err)
			}

			// The next target must have acknowledged an entry of the new leader.
			c.put(1, c.keyInShard(1, 0), nil)
			time.Sleep(350 * time.Millisecond)
			if raftOf(r.Group()) != before {
				t.Fatalf("transfer %d replaced a healthy Raft instance", i)
			}
		}
	})
}
