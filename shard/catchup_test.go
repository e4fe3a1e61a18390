package shard

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// duringHeavyWrites runs f during 6 MB/s of writes to shard 1. Its replicas are on n1, n2 and n3, and n1 leads. The log
// keeps 64 KiB. While followers catch up, it may exceed this limit by the number of bytes in bound. n4 is 40 ms away.
func duringHeavyWrites(t *testing.T, bound int64, f func(c *cluster, net *memnet.Network, installed *atomic.Int64, stop func())) {
	installed := new(atomic.Int64)
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.configure = func(cfg *Config) {
			cfg.WallClock = virtualWallClock
			cfg.Replicas = 3
			cfg.MemtableBytes = 256 << 10
			cfg.Retention = Retention{
				LogBytes:      64 << 10,
				LogEntries:    64,
				LogMinEntries: 16,
				CatchUpBytes:  bound,
				Dedupe:        time.Minute,
				DedupeRecords: 1000,
				History:       time.Second,
			}
			cfg.Logger = countingLogger(cfg.Logger, "installed a snapshot", installed)
		}
		c.keepManualMembers()
		c.start()
		c.awaitReady()

		value := make([]byte, 32<<10)
		keys := 500 // 16 MiB of current data, and 16 MiB of history
		if testing.Short() {
			keys /= 2
		}
		for i := range 2 * keys {
			c.put(1, c.keyInShard(1, i%keys), value)
		}

		net.SetLatency("n1", "n4", 20*time.Millisecond)
		net.SetLatency("n4", "n1", 20*time.Millisecond)
		var leader *Replica
		c.waitUntil(time.Minute, func() error {
			leader = c.leader(1)
			if leader.Member().Node != "n1" {
				return fmt.Errorf("%s leads", leader.Member().Node)
			}
			return nil
		})

		ctx, cancel := context.WithCancel(t.Context())
		var writing sync.WaitGroup
		writing.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				_, _ = leader.Propose(ctx, newPutGroup(c.keyInShard(1, n%keys), value))
				time.Sleep(5 * time.Millisecond)
			}
		})
		stop := func() { cancel(); writing.Wait() }
		defer stop()
		f(c, net, installed, stop)
	})
}

// logBytes returns the size of a replica's log.
func logBytes(t *testing.T, r *Replica) int64 {
	t.Helper()
	first, err := r.Log().FirstIndex()
	if err != nil {
		t.Fatal(err)
	}
	bytes, _ := r.Log().BytesAfter(first - 1)
	return bytes
}

// checkAlmostCaughtUp returns nil once a replica has all but the last entries.
func (c *cluster) checkAlmostCaughtUp(r *Replica) func() error {
	return func() error {
		if applied, leaderApplied := r.Store().AppliedIndex(), c.leader(1).Store().AppliedIndex(); applied+20 < leaderApplied {
			return fmt.Errorf("%s is at %d of %d", r.Member().Node, applied, leaderApplied)
		}
		return nil
	}
}

// maxUnneededLogBytes is the maximum size of the log when no follower needs it. The log grows until the next checkpoint.
const maxUnneededLogBytes = 3 << 20

// TestLearnerUnderLoad: a learner needs far longer to receive a snapshot than the log would normally be kept. It still
// catches up after that snapshot or the next one. Then the log is cut again, even if nothing more is written.
func TestLearnerUnderLoad(t *testing.T) {
	duringHeavyWrites(t, 1<<30, func(c *cluster, _ *memnet.Network, installed *atomic.Int64, stop func()) {
		began := time.Now()
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		c.waitUntil(time.Minute, c.checkAlmostCaughtUp(n4))
		t.Logf("level after %v and %d snapshots", time.Since(began), installed.Load())
		if n := installed.Load(); n > 2 {
			t.Errorf("%d snapshots", n)
		}

		stop()
		time.Sleep(12 * time.Second)
		if size := logBytes(t, c.leader(1)); size > maxUnneededLogBytes {
			t.Errorf("the log still has %d KiB", size>>10)
		}
	})
}

// TestNoLogKeptForLostFollower: no log is kept for a follower that is gone. It gets another snapshot when it is back.
func TestNoLogKeptForLostFollower(t *testing.T) {
	duringHeavyWrites(t, 1<<30, func(c *cluster, net *memnet.Network, _ *atomic.Int64, stop func()) {
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		time.Sleep(time.Second)
		if size := logBytes(t, c.leader(1)); size < maxUnneededLogBytes {
			t.Errorf("the log has %d KiB while the follower gets a snapshot", size>>10)
		}

		net.Partition([]string{"n4"}, c.otherNodes("n4"))
		if testing.Short() {
			stop() // the log is already long enough to show whether it is cut
		}
		time.Sleep(12 * time.Second)
		if size := logBytes(t, c.leader(1)); size > maxUnneededLogBytes {
			t.Errorf("the log has %d KiB for a follower that is gone", size>>10)
		}

		stop()
		net.Heal()
		c.waitUntil(time.Minute, c.checkAlmostCaughtUp(n4))
	})
}

// TestCatchUpBound: the log kept for a follower stays below the limit, even if the follower then needs another snapshot.
func TestCatchUpBound(t *testing.T) {
	const bound = 6 << 20
	duringHeavyWrites(t, bound, func(c *cluster, _ *memnet.Network, _ *atomic.Int64, _ func()) {
		c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		most := int64(0)
		for range 100 {
			time.Sleep(50 * time.Millisecond)
			most = max(most, logBytes(t, c.leader(1)))
		}
		if most < bound/2 || most > bound+maxUnneededLogBytes {
			t.Errorf("the log had up to %d KiB; it may keep %d KiB for followers", most>>10, bound>>10)
		}
	})
}

// TestCatchUpLimitDependsOnDisk: on a small disk, less log is kept for followers that catch up, and none once the disk
// is so full that its reserve is touched.
func TestCatchUpLimitDependsOnDisk(t *testing.T) {
	for total, want := range map[int64]int64{1 << 40: 1 << 30, 4 << 30: 512 << 20} {
		inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
			files := faultfs.New()
			files.SetSpace(total, total)
			c.configure = func(cfg *Config) { cfg.WallClock, cfg.FS = virtualWallClock, files }
			c.start()
			if got := c.nodes["n1"].disk.catchUpLimit(); got != want {
				t.Errorf("on a disk of %d MiB: %d MiB, want %d", total>>20, got>>20, want>>20)
			}
			files.SetSpace(reserveOf(total)-1, total)
			if got := c.nodes["n1"].disk.catchUpLimit(); got != 0 {
				t.Errorf("on a disk that is nearly full: %d MiB", got>>20)
			}
		})
	}
}
