package zookeeper

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestNodesTakeTurns: if clients of all nodes create children of one parent, few batches are executed in vain.
func TestNodesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: 200 * time.Microsecond})
		defer g.close()
		g.dial("n1", nil).mustExecute(newCreateWrite("/queue", "", 0))

		const each = 50
		var running sync.WaitGroup
		for _, name := range slices.Repeat(g.cluster.Names(), 2) {
			c := g.dial(name, nil)
			running.Go(func() {
				for range each {
					c.mustExecute(newCreateWrite("/queue/", "", modeSequential))
				}
			})
		}
		running.Wait()

		conflicts := uint64(0)
		for _, s := range g.servers {
			conflicts += s.Stats().Conflicts
		}
		if conflicts > each/2 {
			t.Errorf("got %d conflicts, want at most %d", conflicts, each/2)
		}
	})
}

// TestTurnStartsAtLastWrite: a latch reports the revision of the last write, which a watch reaches without another log entry.
func TestTurnStartsAtLastWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		kv := g.cluster.Connect("holder", client.Config{})
		written, err := kv.Put(t.Context(), "a", nil)
		if err != nil {
			t.Fatal(err)
		}
		_, got, err := kv.Internal().LatchKeys(t.Context(), 0, "a")
		if err != nil {
			t.Fatal(err)
		}
		if got != written.Revision {
			t.Errorf("got revision %d, want %d", got, written.Revision)
		}
	})
}

// TestAbandonedTurn: a node that dies during its turn delays the others for less than a second.
func TestAbandonedTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c := g.dial("n1", nil)
		kv := g.cluster.Connect("dead", client.Config{})
		prefix := g.servers["n1"].prefix
		for _, keys := range [][]string{nil, {prefix + turnKey, "other"}} {
			if _, _, err := kv.Internal().LatchKeys(t.Context(), 0, keys...); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("latch %q: got %v, want ErrInvalid", keys, err)
			}
		}

		if _, _, err := kv.Internal().LatchKeys(t.Context(), 0, prefix+turnKey, prefix+childrenKey("/")); err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		c.mustExecute(newCreateWrite("/a", "", 0))
		if took := time.Since(began); took < 400*time.Millisecond || took > time.Second {
			t.Errorf("the write took %v, want 0.4s to 1s", took)
		}
	})
}

// TestExclusiveKeyIsHonored: no node writes while a node of an earlier release has reserved the tree.
func TestExclusiveKeyIsHonored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c := g.dial("n1", nil)
		kv := g.cluster.Connect("old", client.Config{})
		prefix := g.servers["n1"].prefix

		const ttl = 3 * time.Second
		began := time.Now()
		lease, err := kv.Grant(t.Context(), ttl, client.ForLock(prefix))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := kv.Put(t.Context(), prefix+exclusiveKey, nil, client.WithLease(lease)); err != nil {
			t.Fatal(err)
		}
		c.mustExecute(newCreateWrite("/a", "", 0))
		if took := time.Since(began); took < ttl {
			t.Errorf("the write took %v, want at least %v", took, ttl)
		}
	})
}

// TestRepeatedExclusiveKey: a reservation is honored at whichever step of a write it arrives, and the write then succeeds.
func TestRepeatedExclusiveKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c := g.dial("n1", nil)
		c.mustExecute(newCreateWrite("/a", "", 0))

		kv := g.cluster.Connect("old", client.Config{})
		prefix := g.servers["n1"].prefix
		lease, err := kv.Grant(t.Context(), time.Hour, client.ForLock(prefix))
		if err != nil {
			t.Fatal(err)
		}

		ctx, stop := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		defer writer.Wait()
		defer stop()
		writer.Go(func() {
			for ctx.Err() == nil {
				c.mustExecute(newSetWrite("/a", ""))
			}
		})

		release := client.Txn{Then: []client.Op{client.OpDelete(prefix + exclusiveKey)}}
		release.Else = release.Then
		random := rand.New(rand.NewPCG(1, 2))
		violations := 0
		for round := range 500 {
			reserved, err := kv.Put(ctx, prefix+exclusiveKey, nil, client.WithLease(lease))
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Duration(random.IntN(5000)) * time.Microsecond)

			release.If = []client.Compare{client.IfModRevision(prefix+nodeKey("/a"), client.Less, reserved.Revision)}
			res, err := kv.Txn(ctx, release)
			if err != nil {
				t.Fatal(err)
			}
			if !res.Succeeded {
				violations++
			}
			// Later reservations are back to back, and cause more than maxUnexplainedConflicts in a row.
			if round < 200 {
				time.Sleep(time.Duration(random.IntN(5000)) * time.Microsecond)
			}
		}
		if violations > 0 {
			t.Errorf("the node wrote during %d reservations, want 0", violations)
		}
	})
}
