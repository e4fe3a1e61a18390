package sim

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// TestReadAmongIntentsFollowsLeader: a read of one shard whose keys always have a prepared transaction makes progress even
// if leadership moves while it waits.
func TestReadAmongIntentsFollowsLeader(t *testing.T) {
	for name, read := range prefixReaders {
		t.Run(name, func(t *testing.T) { testReadAmongIntentsFollowsLeader(t, read) })
	}
}

func testReadAmongIntentsFollowsLeader(t *testing.T, read prefixReader) {
	const decisionDelay, writerCount = 200 * time.Millisecond, 4
	delayDecision := func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide {
			time.Sleep(decisionDelay)
		}
	}
	withSettledCluster(t, Config{Shards: 3, OnTxnStep: delayDecision}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		leader := c.leaderOfShard(2)
		tag := tagOnShard(m, 2)
		coordinatorTag := tagOnShard(m, 1)
		put(t, cl, tag, "")

		var stop atomic.Bool
		var background sync.WaitGroup
		defer background.Wait()
		defer stop.Store(true)
		for id := range writerCount {
			writer := c.Connect(fmt.Sprint("writer", id), client.Config{})
			background.Go(func() {
				for i := 0; !stop.Load(); i++ {
					putBoth(t, writer, fmt.Sprint(coordinatorTag, id), fmt.Sprint(tag, id, i))
				}
			})
			time.Sleep(decisionDelay / writerCount)
		}

		background.Go(func() {
			time.Sleep(10 * time.Millisecond)
			if err := c.Node(leader).MoveLeader(t.Context(), tag, c.NamesExcept(leader)[0]); err != nil {
				t.Error(err)
			}
		})
		began := time.Now()
		_, err := read(timeoutContext(t, 5*time.Second), cl, tag)
		noError(t, err)
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("got a latency of %s, want at most 2s", took)
		}
	})
}
