package shard

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestLostAppliedEntry: an unreadable entry that is applied, but neither cached nor checkpointed, is dropped after a checkpoint.
func TestLostAppliedEntry(t *testing.T) {
	for _, kind := range raftlog.Kinds {
		t.Run(string(kind), func(t *testing.T) {
			inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
				c.configure = smallLogCache(kind, 1)
				testLostAppliedEntry(t, c)
			})
		})
	}
}

func smallLogCache(kind raftlog.Kind, replicas int) func(*Config) {
	return func(cfg *Config) {
		cfg.WallClock = virtualWallClock
		cfg.LogStore = kind
		cfg.Replicas = replicas
		cfg.LogCacheBytes = 64 << 10
	}
}

func testLostAppliedEntry(t *testing.T, c *cluster) {
	c.start()
	c.awaitReady()
	key := c.keyInShard(1, 0)
	c.put(1, key, []byte("lost-entry"))
	c.put(1, c.keyInShard(1, 1), make([]byte, 100<<10))
	if _, err := corrupt.FlipLogText(filepath.Join(c.dir, "n1"), "lost-entry"); err != nil {
		t.Fatal(err)
	}

	n := c.nodes["n1"]
	wantAlert := func(want string) {
		t.Helper()
		if got := n.IntegrityWarnings(); len(got) != 1 || got[0].Alert != want {
			t.Errorf("got %v, want %s", got, want)
		}
	}

	// CheckLog wakes the scrubber, whose retry would clear the alert. Intercept that signal.
	synctest.Wait()
	wake := n.logScrubber.wake
	n.logScrubber.wake = make(chan struct{}, 1)
	if err := n.CheckLog(t.Context()); err == nil || !strings.Contains(err.Error(), "not repaired yet") {
		t.Fatalf("got %v, want a repair that waits", err)
	}
	wantAlert(kvdpb.AlertLogCorrupt)
	if len(n.logScrubber.wake) == 0 {
		t.Fatal("the scrubber was not woken, want a retry of the repair")
	}

	wake <- struct{}{}
	c.waitUntil(10*time.Second, func() error { return errors.Join(n.Err(), n.logScrubber.corruption()) })
	wantAlert(kvdpb.AlertReplicaRepaired)

	c.crash("n1")
	c.start()
	c.awaitReady()
	if got := c.get(1, key); got != "lost-entry" {
		t.Errorf("got %q, want the value of the dropped entry", got)
	}
}

// TestLostEntry: a follower cannot read an entry that it has acknowledged but not applied. From then on it completes no quorum,
// neither by a vote nor by an acknowledgement. It returns under a new incarnation.
func TestLostEntry(t *testing.T) {
	for _, kind := range raftlog.Kinds {
		t.Run(string(kind), func(t *testing.T) {
			inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
				c.configure = smallLogCache(kind, 5)
				testLostEntry(t, c)
			})
		})
	}
}

func testLostEntry(t *testing.T, c *cluster) {
	c.start()
	c.awaitReady()
	time.Sleep(20 * time.Second)
	key := c.keyInShard(1, 0)
	leader := c.leader(1)
	others := slices.DeleteFunc(slices.Clone(c.names), func(name string) bool { return name == leader.Member().Node })
	follower, absent := others[0], others[1:]

	// Two of five replicas store these entries. They are full, so the second does not wait, and it evicts the first from the cache.
	for _, name := range absent {
		c.crash(name)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	var proposals sync.WaitGroup
	for _, text := range []string{"lost-entry", "next-entry"} {
		value := append([]byte(text), bytes.Repeat([]byte{'x'}, 300<<10)...)
		proposals.Go(func() { _, _ = leader.Propose(ctx, newPutGroup(key, value)) })
		time.Sleep(20 * time.Millisecond)
	}
	proposals.Wait()
	time.Sleep(5 * time.Second)

	n := c.nodes[follower]
	if _, err := corrupt.FlipLogText(filepath.Join(c.dir, follower), "lost-entry"); err != nil {
		t.Fatal(err)
	}
	if err := n.CheckLog(t.Context()); !raftlog.IsCorruption(err) {
		t.Fatalf("got %v, want corruption", err)
	}

	// A winner of an election would append an entry. The term may rise because of a pre-vote from before the fault.
	lost, _ := n.Replica(1)
	progress := func() [3]uint64 {
		status := leader.Group().Status()
		return [...]uint64{status.CommitIndex, status.LastIndex, lost.Group().Status().LastIndex}
	}
	before := progress()
	c.start(absent[0])
	time.Sleep(20 * time.Second)
	if got := progress(); got != before {
		t.Fatalf("got the commit index and log ends %v, want no quorum, and still %v", got, before)
	}
	if err := n.Err(); !errors.Is(err, ErrRebuild) {
		t.Fatalf("got %v, want ErrRebuild", err)
	}

	old := n.ownMapEntry().Incarnation
	c.crash(follower)
	c.start()
	c.awaitReady()
	if removed := c.nodes[follower].Map().Removed; !slices.Contains(removed, old) {
		t.Errorf("got the retired incarnations %v, want %d", removed, old)
	}
}
