package shard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestLeadersSpread: each shard ends up with its preferred leader in the map, and the map spreads these over the nodes.
func TestLeadersSpread(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards = 6
		}
		c.start()
		c.awaitReady()

		m := c.nodes["n1"].Map()
		led := map[string]int{}
		c.waitUntil(time.Minute, func() error {
			clear(led)
			for shard := uint32(1); shard <= 6; shard++ {
				leader := c.leader(shard).Member().Node
				if want := m.Replicas(shard)[0]; leader != want {
					return fmt.Errorf("shard %d is led by %s, not %s", shard, leader, want)
				}
				led[leader]++
			}
			return nil
		})
		if led["n1"] != 2 || led["n2"] != 2 || led["n3"] != 2 {
			t.Errorf("leaders: %v", led)
		}
	})
}

// TestHandOverOnClose: a node hands its shards over when it is closed, so that no election timeout has to pass.
func TestHandOverOnClose(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("v1"))
		old := c.leader(1).Member().Node
		began := time.Now()
		c.close(old)
		c.put(1, c.keyInShard(1, 0), []byte("v2"))
		if took := time.Since(began); took >= DefaultTiming.Silence {
			t.Errorf("no writes for %v: leadership was not transferred", took)
		}
		c.start(old)
		c.awaitReady()
		if v := c.get(1, c.keyInShard(1, 0)); v != "v2" {
			t.Errorf("got %q", v)
		}
	})
}

// TestHandOverOnRequest: a node hands its shards over on request, without an election timeout, and returns an error if it
// could not.
func TestHandOverOnRequest(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("v1"))
		old := c.leader(1).Member().Node

		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		began := time.Now()
		if err := c.nodes[old].HandOverLeadership(ctx); err != nil {
			t.Fatal(err)
		}
		for _, r := range c.nodes[old].Replicas() {
			if r.Group().Leading() {
				t.Errorf("shard %d is still led by %s", r.ID(), old)
			}
		}

		c.put(1, c.keyInShard(1, 0), []byte("v2"))
		if took := time.Since(began); took >= DefaultTiming.Silence {
			t.Errorf("no writes for %v: leadership was not transferred", took)
		}

		gone, cancel := context.WithCancel(ctx)
		cancel()
		r := c.leader(1)
		if err := c.nodes[r.Member().Node].handOver(gone, r); !errors.Is(err, context.Canceled) {
			t.Errorf("without time to transfer leadership: %v", err)
		}
	})
}

// TestNoReadBeforeTheTerm: a leader that has not applied an entry of its own term serves no reads, although a quorum
// follows it.
func TestNoReadBeforeTheTerm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		r := c.leader(1)
		unexportedField[atomic.Pointer[replica.Leadership]](r, "leadership").Swap(nil).Latches.Close()
		unexportedField[atomic.Pointer[consensus.Leadership]](r.Group(), "leadership").Store(nil)
		if err := r.Linearize(t.Context()); !errors.Is(err, ErrNoQuorum) && !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("read before the term: %v", err)
		}
		notify.Wake(*unexportedField[chan struct{}](r.Group(), "raftStateChanged"))
		c.waitUntil(5*time.Second, func() error { return r.Linearize(t.Context()) })
	})
}

// TestStuckRaftIsReplaced reproduces issue 696 of hashicorp/raft: after a transfer that it has forgotten, Raft rejects
// entries forever. It is replaced while writes are in flight, and each write gets a response.
func TestStuckRaftIsReplaced(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("before"))
		r := c.leader(1)

		var wg sync.WaitGroup
		for range 50 {
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				_, err := r.Propose(ctx, newPutGroup(key, []byte("during")))
				if errors.Is(err, context.DeadlineExceeded) {
					t.Error("a write never got a response")
				}
			})
		}

		before := raftOf(r.Group())
		notify.Wake(*unexportedField[chan struct{}](r.Group(), "raftStuck"))
		wg.Wait()
		c.waitUntil(5*time.Second, func() error {
			if raftOf(r.Group()) == before {
				return errors.New("raft was not replaced")
			}
			return nil
		})

		c.put(1, key, []byte("after"))
		if v := c.get(1, key); v != "after" {
			t.Errorf("got %q", v)
		}
		c.awaitReady()
	})
}

// TestCloseWhileRaftIsReplaced: no Raft object is left running on closed files, which synctest would report.
func TestCloseWhileRaftIsReplaced(t *testing.T) {
	inVirtualTime(t, func(_ *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		for range 3 {
			for _, n := range c.nodes {
				for _, r := range n.Replicas() {
					notify.Wake(*unexportedField[chan struct{}](r.Group(), "raftStuck"))
				}
			}
			c.close()
			c.start()
		}
	})
}

// TestDiskFails: a node with a failed disk serves nothing more, and the others go on. Once the disk works again, the
// node comes back with its data.
func TestDiskFails(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("before"))
		r := c.leader(1)
		broken := r.Member().Node
		n := c.nodes[broken]

		disks[broken].Break(errors.New("broken"))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		// The others may commit it, but this node must not acknowledge it once it has noticed that its own disk has
		// failed.
		_, err := r.Propose(ctx, newPutGroup(key, []byte("unsure")))
		t.Logf("write on a broken disk: %v", err)
		c.waitUntil(5*time.Second, func() error {
			if n.Err() == nil {
				return errors.New("the node has not noticed")
			}
			return nil
		})

		if !errors.Is(n.Err(), ErrFailed) || n.Ready() == nil {
			t.Errorf("state of the node: %v, ready: %v", n.Err(), n.Ready())
		}
		c.waitUntil(5*time.Second, func() error {
			if err := r.Linearize(ctx); err == nil {
				return errors.New("a failed node serves reads")
			}
			if _, err := r.Propose(ctx, newPutGroup(key, []byte("no"))); err == nil {
				return errors.New("a failed node takes writes")
			}
			return nil
		})

		delete(c.nodes, broken)
		_ = n.Close(context.Background())
		c.put(1, key, []byte("after"))
		c.start(broken)
		c.awaitReady()
		if v := c.get(1, key); v != "after" {
			t.Errorf("got %q", v)
		}
	})
}

// TestLostLog: a node without its log returns only under a new incarnation, because it could vote twice in one term.
func TestLostLog(t *testing.T) {
	t.Run("node", func(t *testing.T) { testLostLog(t, raftlog.Node, "log") })
	t.Run("boltdb", func(t *testing.T) { testLostLog(t, raftlog.Bolt, filepath.Join("shard-1", "log.db")) })
}

func testLostLog(t *testing.T, kind raftlog.Kind, path string) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.configure = func(cfg *Config) { cfg.WallClock, cfg.LogStore = virtualWallClock, kind }
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("v"))
		c.waitUntil(10*time.Second, func() error {
			r, _ := c.nodes["n3"].Replica(1)
			if r.Store().CheckpointMeta().Index == 0 {
				return errors.New("no checkpoint yet")
			}
			return nil
		})

		old := c.nodes["n3"].ownMapEntry().Incarnation
		c.close("n3")
		path := filepath.Join(c.dir, "n3", path)
		if _, err := os.Stat(path); err != nil {
			t.Fatal(err)
		}
		if err := os.RemoveAll(path); err != nil {
			t.Fatal(err)
		}

		c.start("n3")
		n := c.nodes["n3"]
		if err := n.logScrubber.corruption(); !errors.Is(err, raftlog.ErrLost) || len(n.Replicas()) > 0 {
			t.Errorf("start without its log: got %v and %d replicas, want ErrLost and none", err, len(n.Replicas()))
		}
		c.awaitReady()
		if !slices.Contains(n.Map().Removed, old) {
			t.Errorf("got the retired incarnations %v, want %d", n.Map().Removed, old)
		}
	})
}

// TestFollowersMemoryIsBounded: a leader cannot send more to a follower than the follower's budget allows.
func TestFollowersMemoryIsBounded(t *testing.T) {
	const budget, value, writers, writes = 1 << 20, 64 << 10, 4, 40
	c := newCluster(t, tcp{t}, "n1", "n2", "n3")
	c.configure = func(cfg *Config) { cfg.MemtableBytes, cfg.UncheckpointedBytes = budget/4, budget }
	c.start()
	c.awaitReady()

	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			for i := 0; i < writes; {
				r, _ := c.nodes[c.names[w%3]].Replica(1)
				if leader, _ := r.Leader(); c.nodes[leader] != nil {
					r, _ = c.nodes[leader].Replica(1)
				}
				_, err := r.Propose(ctx, newPutGroup(c.keyInShard(1, w*writes+i), make([]byte, value)))
				switch {
				case err == nil:
					i++
				case ctx.Err() != nil:
					t.Error(err)
					return
				default: // leadership moves, at first
					time.Sleep(5 * time.Millisecond)
				}
			}
		})
	}

	done := make(chan struct{})
	go func() { wg.Wait(); close(done) }()
	var peak int64
	for running := true; running; {
		select {
		case <-done:
			running = false
		case <-time.After(time.Millisecond):
		}
		for _, n := range c.nodes {
			f, _ := n.Replica(1)
			peak = max(peak, unexportedField[replica.Config](f, "cfg").Budget.UsedBytes())
		}
	}

	t.Logf("at most %d KiB of %d", peak>>10, writers*writes*value>>10)
	// Entries that were admitted before the budget was full may still arrive.
	if peak > budget+maxInFlight*maxEntryBytes+budget {
		t.Errorf("%d bytes in memory, the budget is %d", peak, budget)
	}
}

// TestHandOverRightAfterElection: a leader that has no acknowledgements yet does not transfer leadership to a dead node.
func TestHandOverRightAfterElection(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.crash("n1")
		c.put(1, c.keyInShard(1, 0), []byte("v"))

		deadline := time.Now().Add(10 * time.Second)
		for handOvers := 0; handOvers < 6; time.Sleep(10 * time.Microsecond) {
			if time.Now().After(deadline) {
				t.Fatalf("no leader after %d hand-overs", handOvers)
			}
			for _, n := range c.runningNodes() {
				if r, _ := n.Replica(1); r.Group().Leading() {
					if err := n.handOver(t.Context(), r); err != nil {
						t.Fatalf("after %d hand-overs: %v", handOvers, err)
					}
					handOvers++
				}
			}
		}
	})
}
