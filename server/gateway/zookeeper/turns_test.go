package zookeeper

import (
	"errors"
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
