package shard

import (
	"testing"
	"time"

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

		propose := func(user string, key, bytes int) (entry uint64) {
			call := &replica.Call{PermissionsRevision: replica.InternalPermissionsRevision, User: user}
			if _, err := r.Propose(replica.WithCall(t.Context(), call), newPutGroup(c.keyInShard(1, key), make([]byte, bytes))); err != nil {
				t.Error(err)
			}
			entry, _ = call.Entry()
			if entry == 0 {
				t.Error("the group has no entry")
			}
			return entry
		}

		const groups = 40
		entries := make(chan uint64, groups)
		for i := range groups {
			go func() { entries <- propose("large", i, maxEntryBytes) }()
		}
		time.Sleep(time.Microsecond)
		if n, _ := r.QueueDepth(); n < groups/2 {
			t.Fatalf("%d groups wait, which is no test", n)
		}

		small := propose("small", groups, 1)
		before := 0 // entries before the small group: each group of the large user fills one
		for range groups {
			if <-entries < small {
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
