package sim

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// prefixReader returns the keys with a prefix.
type prefixReader func(ctx context.Context, cl *client.Client, prefix string, opts ...client.RangeOption) ([]string, error)

var prefixReaders = map[string]prefixReader{"range": listKeys, "txn": listKeysInTxn}

func listKeysInTxn(ctx context.Context, cl *client.Client, prefix string, opts ...client.RangeOption) (keys []string, err error) {
	res, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpRange(append(opts, client.Prefix(prefix))...)}})
	if err != nil {
		return nil, err
	}
	for _, kv := range res.Results[0].KVs {
		keys = append(keys, kv.Key)
	}
	return keys, nil
}

func putBoth(t *testing.T, cl *client.Client, a, b string) {
	t.Helper()
	if _, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{client.OpPut(a, nil), client.OpPut(b, nil)}}); err != nil {
		t.Error(err)
	}
}

// TestSingleShardReadOrder: a read of one shard that returns a write also returns a cross-shard transaction that was
// acknowledged before that write began, even if the coordinator's clock is ahead.
func TestSingleShardReadOrder(t *testing.T) {
	for name, read := range prefixReaders {
		t.Run(name, func(t *testing.T) { testSingleShardReadOrder(t, read) })
	}
}

func testSingleShardReadOrder(t *testing.T, read prefixReader) {
	var hooks sync.Map // each runs once, at its step
	runHook := func(_ string, step shard.TxnStep) {
		if hook, ok := hooks.LoadAndDelete(string(step)); ok {
			hook.(func())()
		}
	}
	withSettledCluster(t, Config{Shards: 3, OnTxnStep: runHook}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		coordinator := c.leaderOfShard(1)
		participant := c.leaderOfShard(2)
		tag := tagOnShard(m, 2)
		other := c.Connect("other", client.Config{})
		put(t, other, tag+"old", "")
		c.JumpClock(coordinator, time.Second)

		// The read has to wait for an unrelated transaction.
		resolve := make(chan struct{})
		hooks.Store(twophase.StepResolve, func() { <-resolve })
		putBoth(t, cl, tagOnShard(m, 3), tag+"unrelated")
		var reader sync.WaitGroup
		reader.Go(func() {
			got, err := read(t.Context(), cl, tag)
			if err != nil {
				t.Error(err)
			}
			if slices.Contains(got, tag+"second") && !slices.Contains(got, tag+"first") {
				t.Errorf("got %q, want the first write along with the second", got)
			}
		})
		time.Sleep(20 * time.Millisecond)

		// The participant learns the first write's revision late, so the second write gets a lower one.
		hooks.Store(twophase.StepDecide, func() {
			c.Net.SetLatency(coordinator, participant, 50*time.Millisecond)
			time.Sleep(5 * time.Millisecond)
		})
		putBoth(t, cl, tagOnShard(m, 1), tag+"first")
		put(t, other, tag+"second", "")
		close(resolve)
		reader.Wait()
	})
}

// TestSingleShardReadAmongIntents: a read of one shard makes progress although its keys always have a prepared transaction.
func TestSingleShardReadAmongIntents(t *testing.T) {
	delayDecision := func(_ string, step shard.TxnStep) {
		if step == twophase.StepSendDecision {
			time.Sleep(20 * time.Millisecond)
		}
	}

	withSettledCluster(t, Config{Shards: 3, OnTxnStep: delayDecision}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		tag := tagOnShard(m, 2)
		var stop atomic.Bool
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop.Store(true)
		for _, id := range []uint32{1, 3} {
			writer, writerTag := c.Connect(fmt.Sprint("writer", id), client.Config{}), tagOnShard(m, id)
			writers.Go(func() {
				for i := 0; !stop.Load(); i++ {
					putBoth(t, writer, writerTag, fmt.Sprint(tag, id, i))
					time.Sleep(time.Duration(id) * time.Millisecond)
				}
			})
		}

		for range 3 {
			for _, read := range prefixReaders {
				time.Sleep(50 * time.Millisecond)
				_, err := read(timeoutContext(t, time.Second), cl, tag)
				noError(t, err)
			}
		}
	})
}
