package client_test

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestSettleFencedWrites: the responses to fenced writes are lost. Settle returns how many keys each write has
// deleted, and the version that it has replaced, as for writes without a fence.
func TestSettleFencedWrites(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, 1)
		defer p.close()
		cl, done := p.connect(t, "app", client.Config{})
		defer done()
		other, done := connect(t, c, client.Config{})
		defer done()

		const lock = "{f}lock"
		fence := client.WithFence(lock, requestLock(t, other, lock, client.LockRequest{Owner: "a", TTL: time.Hour}).Token)
		settle := func(write func(context.Context) error) client.Settled {
			t.Helper()
			p.setFaults(faultCounts{loseReply: 1000})
			unknown := expectUnknownOutcome(t, write)
			p.setFaults(faultCounts{})
			return mustSettle(t, unknown)
		}
		del := func(key string, opts ...client.DeleteOption) client.Settled {
			t.Helper()
			return settle(func(ctx context.Context) error {
				_, err := cl.Delete(ctx, key, append(opts, fence)...)
				return err
			})
		}

		for _, key := range []string{"{f}key", "k1", "k2", "k3"} { // only the first shares the lock's hash tag
			putAll(t, other, "1", key)
			put := settle(func(ctx context.Context) error {
				_, err := cl.Put(ctx, key, []byte("2"), fence, client.WithPrev())
				return err
			})
			if !put.Executed || put.Err != nil || put.Deleted != 0 || put.Prev == nil || string(put.Prev.Value) != "1" {
				t.Errorf("%s: put settled as %+v", key, put)
			}
			if s := del(key, client.WithPrev()); !s.Executed || s.Err != nil || s.Deleted != 1 || s.Prev == nil || string(s.Prev.Value) != "2" {
				t.Errorf("%s: delete settled as %+v", key, s)
			}
			if s := del(key); !s.Executed || s.Err != nil || s.Deleted != 0 || s.Prev != nil {
				t.Errorf("%s: delete of a missing key settled as %+v", key, s)
			}
		}

		// The history is dropped before the write is settled.
		putAll(t, other, "1", "k1")
		p.setFaults(faultCounts{loseReply: 1000})
		unknown := expectUnknownOutcome(t, func(ctx context.Context) error {
			_, err := cl.Delete(ctx, "k1", fence)
			return err
		})
		p.setFaults(faultCounts{})
		if _, err := other.Admin().Compact(t.Context(), client.Compaction{}); err != nil {
			t.Fatal(err)
		}
		if s := mustSettle(t, unknown); !s.Executed || s.Revision == 0 || s.Deleted != 1 || s.Err != nil {
			t.Errorf("after the history was dropped, the delete settled as %+v", s)
		}
	})
}
