package shard

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestSmallAlongsideLarge: a user who proposes one small group of commands waits for few log entries, however many groups
// another user has in the queue.
func TestSmallAlongsideLarge(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		r := c.leader(1)

		large := replica.WithCall(t.Context(), &replica.Call{PermissionsRevision: replica.InternalPermissionsRevision, User: "large"})
		const groups = 40
		revisions := make(chan uint64, groups)
		for i := range groups {
			go func() {
				outcomes, err := r.Propose(large, newPutGroup(c.keyInShard(1, i), make([]byte, maxEntryBytes)))
				if err != nil {
					t.Error(err)
					outcomes = make([]fsm.Outcome, 1)
				}
				revisions <- outcomes[0].Revision
			}()
		}
		time.Sleep(time.Microsecond)
		if n, _ := r.QueueDepth(); n < groups/2 {
			t.Fatalf("%d groups wait, which is no test", n)
		}

		outcomes, err := r.Propose(replica.WithCall(t.Context(), &replica.Call{PermissionsRevision: replica.InternalPermissionsRevision, User: "small"}),
			newPutGroup(c.keyInShard(1, groups), []byte("v")))
		if err != nil {
			t.Fatal(err)
		}

		before := 0 // entries before the small group: each group of the large user fills one
		for range groups {
			if <-revisions < outcomes[0].Revision {
				before++
			}
		}
		if before > maxInFlight {
			t.Errorf("a small group waited for %d entries, want only those that were in flight", before)
		}
	})
}

// TestIdleWrite: a write to an idle shard does not wait for the joint heartbeats of idle groups.
func TestIdleWrite(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.close(c.otherNodes(c.leader(1).Member().Node)[0]) // so that the other follower is needed for each write
		rng := seeded.Rand(t)
		for i := range 200 {
			time.Sleep(200*time.Millisecond + time.Duration(rng.IntN(int(300*time.Millisecond))))
			began := time.Now()
			c.put(1, c.keyInShard(1, i), []byte("v"))
			if took := time.Since(began); took > 3*time.Millisecond {
				t.Errorf("put %d took %v", i, took)
			}
		}
	})
}
