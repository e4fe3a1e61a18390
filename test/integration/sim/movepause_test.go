package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestMoveDoesNotStallTransact: resharding blocks no write for more than 2.5 s (scaling.md). Four clients list eight accounts and
// update two of them. Another client writes unrelated keys on two shards. No fault is injected.
func TestMoveDoesNotStallTransact(t *testing.T) {
	const allowed = 2500 * time.Millisecond
	cfg := Config{Shards: 3, Latency: time.Millisecond, SyncDelay: 4 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer stop()
		var mu sync.Mutex
		slowest := map[string]time.Duration{}
		repeat := func(what string, call func() error) {
			wg.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
					began := time.Now()
					if err := call(); err != nil && ctx.Err() == nil {
						t.Errorf("%s failed after %v: %v", what, time.Since(began), err)
					}
					mu.Lock()
					slowest[what] = max(slowest[what], time.Since(began).Round(time.Millisecond))
					mu.Unlock()
				}
			})
		}
		report := func(phase string) {
			time.Sleep(2 * time.Second)
			mu.Lock()
			defer mu.Unlock()
			if max(slowest["Transact"], slowest["unrelated Txn"]) > allowed {
				t.Errorf("%s, the slowest calls took %v", phase, slowest)
			} else {
				t.Logf("%s, the slowest calls took %v", phase, slowest)
			}
			clear(slowest)
		}

		tags := []string{tagOnShard(m, 1), tagOnShard(m, 2), tagOnShard(m, 3)}
		for i := range 4 {
			worker := c.Connect(fmt.Sprint("worker", i), client.Config{})
			repeat("Transact", func() error {
				_, err := worker.Transact(ctx, func(tx *client.Tx) error {
					for _, err := range tx.Range(client.Prefix("accounts/")) {
						if err != nil {
							return err
						}
					}
					for _, i := range rand.Perm(8)[:2] {
						_ = tx.Put(fmt.Sprint("accounts/", tags[i%3], i), nil)
					}
					return nil
				})
				return err
			})
		}
		repeat("unrelated Txn", func() error {
			_, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(tags[0]+"x", nil), client.OpPut(tags[1]+"y", nil)}})
			return err
		})

		report("before resharding")
		for _, change := range []client.ShardChange{{Add: 1}, {Remove: []uint32{4}}, {Add: 1}, {Remove: []uint32{1}}} {
			began := time.Now()
			_, _, err := cl.Admin().Reshard(ctx, change, false)
			noError(t, err)
			time.Sleep(time.Second)
			noError(t, check.AwaitNoMoves(timeoutContext(t, 2*time.Minute), cl))
			report(fmt.Sprintf("while %d shard was added and %d removed in %.1f s", change.Add, len(change.Remove), time.Since(began).Seconds()))
		}
	})
}

// TestHandOversLeavePauses: with nothing to copy and a slow network, hand-overs still leave time for a transaction between them.
func TestHandOversLeavePauses(t *testing.T) {
	t.Run("one continent", func(t *testing.T) { testHandOverPauses(t, 23*time.Millisecond, 2*time.Second) })
	t.Run("several continents", func(t *testing.T) { testHandOverPauses(t, 62*time.Millisecond, 7*time.Second) })
}

func testHandOverPauses(t *testing.T, latency, wantPause time.Duration) {
	const concurrentMoves = 2
	var mu sync.Mutex
	var handOvers []time.Time // there are no other transactions
	cfg := Config{Shards: 2, Latency: latency, OnTxnStep: func(_ string, step shard.TxnStep) {
		mu.Lock()
		defer mu.Unlock()
		if step == twophase.StepDecided {
			handOvers = append(handOvers, time.Now())
		}
	}}

	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Add: 3}, false /* dryRun */)
		noError(t, err)
		time.Sleep(time.Second)
		noError(t, check.AwaitNoMoves(timeoutContext(t, 2*time.Minute), cl))

		mu.Lock()
		defer mu.Unlock()
		if len(handOvers) <= concurrentMoves {
			t.Fatalf("got %d hand-overs, want more than %d", len(handOvers), concurrentMoves)
		}
		for i, later := range handOvers[concurrentMoves:] {
			if took := later.Sub(handOvers[i]); took < wantPause {
				t.Errorf("%d hand-overs followed each other within %v, want at least %v", concurrentMoves+1, took, wantPause)
			}
		}
	})
}

// TestHandOverAfterSlowEntries: a moment of slow syncs does not cause the long pause of a slow network.
func TestHandOverAfterSlowEntries(t *testing.T) {
	trap := &stepTrap{step: twophase.StepBegun}
	withTxnFleet(t, Config{Shards: 2, OnTxnStep: trap.onStep}, 1, func(t *testing.T, f *txnFleet) {
		handOver := trap.arm()
		f.setSyncDelays(100 * time.Millisecond)
		_, _, err := f.clients[0].Admin().Reshard(f.ctx, client.ShardChange{Remove: []uint32{2}}, false /* dryRun */)
		noError(t, err)
		time.Sleep(4 * time.Second)
		if len(handOver) > 0 {
			t.Fatal("the hand-over began without a pause")
		}

		f.setSyncDelays(time.Millisecond)
		time.Sleep(2500 * time.Millisecond)
		if len(handOver) == 0 {
			t.Error("the pause continues although the log is fast again")
		}
	})
}
