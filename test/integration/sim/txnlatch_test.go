package sim

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestTxnWithOldMapTakesItsTurn: a client sends a transaction for one shard, but a slot move has made it span two. Others latch
// one of its keys without a gap, so it only gets through if it queues up too.
func TestTxnWithOldMapTakesItsTurn(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		home, moved := check.KeyPerShard(m, "home")[1], check.KeyPerShard(m, "moved")[1]
		put(t, cl, home, "old")
		c.MoveSlots(slot.SetOf(slot.Of([]byte(moved))), 2)

		ctx, stop := context.WithCancel(t.Context())
		var holders sync.WaitGroup
		defer holders.Wait()
		defer stop()
		for _, host := range []string{"a", "b"} {
			other := c.Connect(host, client.Config{})
			holders.Go(func() {
				for ctx.Err() == nil {
					latch, _, _ := other.Internal().LatchKeys(ctx, time.Millisecond, moved) // empty after an error
					time.Sleep(50 * time.Millisecond)
					_ = other.Internal().ReleaseLatch(ctx, latch)
				}
			})
		}
		time.Sleep(100 * time.Millisecond)

		txn := client.Txn{Then: []client.Op{client.OpPut(home, nil), client.OpPut(moved, nil)}}
		if _, err := cl.Txn(timeoutContext(t, time.Second), txn); err != nil {
			t.Errorf("the transaction starves: %v", err)
		}
	})
}
