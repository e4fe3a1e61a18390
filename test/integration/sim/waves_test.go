package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard/twophase"
)

// TestLazyResolveEndsWhenNeeded: whoever meets the intent of an acknowledged transaction waits only for a log entry. If nobody
// does, the intent stays for a while.
func TestLazyResolveEndsWhenNeeded(t *testing.T) {
	const prompt = 5 * time.Millisecond
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 2, func(t *testing.T, f *txnFleet) {
		cl, other := f.clients[0], f.clients[1]
		keys := f.keysApart(2, uniformKey)
		remote := keys[1]
		commit := func() (revision uint64) {
			time.Sleep(time.Second)
			res, err := cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(keys[0], nil), client.OpPut(remote, nil)}})
			noError(t, err)
			return res.Revision
		}
		intents := func() float64 { return f.Metric(f.leaderOfShard(int(f.shardOf(remote))), "kvd_txn_prepared", "") }
		expectPrompt := func(name string, meet func() error) {
			began := time.Now()
			noError(t, meet())
			if took := time.Since(began); took > prompt {
				t.Errorf("%s took %v, want at most %v", name, took, prompt)
			}
		}

		// A watch of other keys does not end the laziness.
		ctx, cancel := context.WithCancel(f.ctx)
		f.running.Go(func() {
			for range other.Watch(ctx, client.Prefix("unrelated/")) {
			}
		})
		commit()
		time.Sleep(twophase.MaxLazyDelay / 2)
		if intents() == 0 {
			t.Error("the intent was resolved by an entry of its own, want it to wait")
		}
		time.Sleep(twophase.MaxLazyDelay)
		if n := intents(); n != 0 {
			t.Errorf("got %v intents after the delay, want none", n)
		}
		cancel()

		for name, meet := range map[string]func() error{
			"a get":   func() error { _, err := other.Get(f.ctx, remote); return err },
			"a count": func() error { _, err := other.Count(f.ctx, client.Prefix("k/")); return err },
			"a put":   func() error { _, err := other.Put(f.ctx, remote, nil); return err },
			"a txn":   func() error { return f.putAll(other, true /* conditional */, keys...) },
		} {
			for _, pause := range []time.Duration{0, 10 * time.Millisecond} {
				commit()
				time.Sleep(pause)
				expectPrompt(name, meet)
			}
		}

		// The watch is blocked as soon as the part is prepared, before the resolve arrives.
		revisions := make(chan uint64, 1)
		f.running.Go(func() {
			for update := range other.Watch(f.ctx, client.Prefix(remote)) {
				for _, event := range update.Events {
					revisions <- event.KV.ModRevision
				}
			}
		})
		want := commit()
		expectPrompt("the event", func() error {
			if got := <-revisions; got != want {
				return fmt.Errorf("got an event at revision %d, want %d", got, want)
			}
			return nil
		})
	})
}

// TestResultsAmongOrderedWrites: a write reports the version that it has replaced, while the other writes of its key are ordered.
func TestResultsAmongOrderedWrites(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 8, func(t *testing.T, f *txnFleet) {
		keys := f.keysApart(2, uniformKey)
		f.start(f.clients[2:], 0, func(f *txnFleet, cl *client.Client) error { return f.putAll(cl, false /* conditional */, keys...) })

		var replaced sync.Map // revisions of the first key
		withResults := f.start(f.clients[:2], 100 /* perSecond */, func(f *txnFleet, cl *client.Client) error {
			txn := client.Txn{Then: []client.Op{client.OpPut(keys[0], nil, client.WithPrev())}}
			if rand.N(4) > 0 {
				txn.Then = append(txn.Then, client.OpPut(keys[1], nil))
			}
			res, err := cl.Txn(f.ctx, txn)
			if err != nil || res.Results[0].KV == nil {
				return err
			}
			if other, known := replaced.LoadOrStore(res.Results[0].KV.ModRevision, res.Revision); known {
				return fmt.Errorf("the writes at %d and %d have both replaced %+v", other, res.Revision, res.Results[0].KV)
			}
			return nil
		})

		if took := withResults.measure(t, 500*time.Millisecond); len(took) < 10 {
			t.Errorf("only %d writes with results have completed", len(took))
		}
		if f.Metric(f.leaderOfShard(int(f.shardOf(keys[0]))), "kvd_txn_prepares_total", "ordered") < 100 {
			t.Error("the writes were not ordered")
		}
	})
}

// TestSequencerLosesQuorum: under load, the sequencer's shard goes down for good. Transactions without a key on it are delayed
// once, and then use waves again.
func TestSequencerLosesQuorum(t *testing.T) {
	const sequencer, shortRetry = 1, 250 * time.Millisecond
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 24, func(t *testing.T, f *txnFleet) {
		m, err := f.clients[0].Admin().ClusterMap(f.ctx)
		noError(t, err)
		var victims, needed []string
		for _, shard := range m.Shards {
			if shard.ID == sequencer {
				victims = shard.Replicas
			} else {
				needed = append(needed, shard.Replicas...)
			}
		}
		if slices.ContainsFunc(victims, func(node string) bool { return slices.Contains(needed, node) }) {
			t.Fatalf("the nodes %v of the sequencer have other replicas too: %v", victims, needed)
		}

		hotKeys := f.keysApart(2, uniformKey, sequencer)
		hot := f.start(f.clients[:8], 0, func(f *txnFleet, cl *client.Client) error { return f.putAll(cl, false /* conditional */, hotKeys...) })
		var usedKeys atomic.Int64
		newKey := func() int { return fleetKeys + int(usedKeys.Add(1)) }
		cold := f.start(f.clients[8:], 0, func(f *txnFleet, cl *client.Client) error {
			return f.putAll(cl, true /* conditional */, f.keysApart(2, newKey, sequencer)...)
		})
		time.Sleep(100 * time.Millisecond)

		hot.measuring.Store(true)
		for _, node := range victims {
			f.Net.Crash(node)
		}
		coldTook := cold.measure(t, 600*time.Millisecond)
		hotTook := hot.measure(t, 0)
		if slowest := coldTook[len(coldTook)-1]; slowest > shortRetry {
			t.Errorf("a transaction on keys of its own took %v, want at most %v", slowest, shortRetry)
		}
		// These also wait for each other.
		if slowest := hotTook[len(hotTook)-1]; slowest > 2*shortRetry {
			t.Errorf("a transaction on hot keys took %v, want at most %v", slowest, 2*shortRetry)
		}

		hotTook = hot.measure(t, 50*time.Millisecond)
		if slowest, want := hotTook[len(hotTook)-1], 10*time.Millisecond; slowest > want {
			t.Errorf("with the next sequencer, a transaction on hot keys took %v, want at most %v", slowest, want)
		}
	})
}

// TestSlowLogsUseNoWaves: if every round is too slow for a wave, attempts in waves would only have to be repeated.
func TestSlowLogsUseNoWaves(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 4}, 64, func(t *testing.T, f *txnFleet) {
		preparesInWaves := func(d time.Duration) (count float64) {
			total := func() (sum float64) {
				for _, node := range f.Names() {
					sum += f.Metric(node, "kvd_txn_prepares_total", "wave") + f.Metric(node, "kvd_txn_prepares_total", "ordered")
				}
				return sum
			}
			before := total()
			time.Sleep(d)
			return total() - before
		}

		f.setSyncDelays(60 * time.Millisecond)
		f.start(f.clients, 0, putTwoKeys)
		time.Sleep(time.Second)
		if n := preparesInWaves(2 * time.Second); n > 0 {
			t.Errorf("got %v prepares in waves on slow disks, want none", n)
		}

		f.setSyncDelays(2 * time.Millisecond)
		if n := preparesInWaves(400 * time.Millisecond); n < 100 {
			t.Errorf("got %v prepares in waves after the disks have recovered, want at least 100", n)
		}
	})
}
