package sim

import (
	"context"
	"fmt"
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
