package shard

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestReadsSurviveLeaderChurn: leaders with skewed clocks are replaced because of slow disks, partitions, restarts and
// reopened replicas. Reads see all acknowledged writes, and no later leader changes what was read at a closed revision.
func TestReadsSurviveLeaderChurn(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 4))
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.configure = func(cfg *Config) {
			skew := time.Duration(random.IntN(5000)) * time.Millisecond
			cfg.WallClock = func() time.Time { return virtualWallClock().Add(skew) }
		}
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		_, firstTerm := c.leader(1).Leader()

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		finish := c.startRisingWrites(ctx, 1)
		var snapshots map[uint64]string
		var reader sync.WaitGroup
		reader.Go(func() { snapshots = c.readClosedRevisions(ctx, 1, key) })

		for range 12 {
			leader := c.leader(1)
			name := leader.Member().Node
			switch random.IntN(5) {
			case 0:
				disks[name].SetSyncDelay(time.Duration(100+random.IntN(2000)) * time.Millisecond)
			case 1:
				net.Partition([]string{name}, c.otherNodes(name))
			case 2:
				net.Crash(name)
				c.crash(name)
			case 3:
				c.close(name)
			case 4:
				if err := c.nodes[name].closeReplica(ctx, leader, false /* checkpoint */); err != nil {
					t.Error(err)
				}
				c.nodes[name].clusterMap.WakeWaiters()
			}
			time.Sleep(time.Duration(random.IntN(2500)) * time.Millisecond)

			disks[name].SetSyncDelay(0)
			net.Heal()
			c.start()
			time.Sleep(time.Duration(random.IntN(1000)) * time.Millisecond)
		}

		time.Sleep(5 * time.Second)
		cancel()
		acked, reads := finish()
		reader.Wait()
		last := c.put(1, key, nil).Revision
		_, lastTerm := c.leader(1).Leader()
		t.Logf("%d terms, %d linearizable reads, %d snapshot reads", lastTerm-firstTerm, reads, len(snapshots))
		if acked == 0 || reads == 0 || len(snapshots) == 0 || lastTerm == firstTerm {
			t.Fatal("want writes, both kinds of reads, and an election")
		}

		c.awaitReady()
		ctx, cancel = context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for name, n := range c.nodes {
			r, _ := n.Replica(1)
			if err := r.AwaitRevision(ctx, last); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			for rev, want := range snapshots {
				if got, _, err := r.Store().Get(ctx, key, rev); err != nil || string(got.Value) != want {
					t.Fatalf("%s at revision %d: got %q, %v, want %q", name, rev, got.Value, err, want)
				}
			}
		}
	})
}

// readClosedRevisions reads a key at revisions ahead of all clocks until ctx is done. It returns the values by revision.
func (c *cluster) readClosedRevisions(ctx context.Context, shard uint32, key []byte) map[uint64]string {
	values := make(map[uint64]string)
	for ; ctx.Err() == nil; time.Sleep(13 * time.Millisecond) {
		for _, n := range c.runningNodes() {
			r, ok := n.Replica(shard)
			if !ok {
				continue
			}

			attemptCtx, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
			rev, err := r.CloseRevision(attemptCtx, revision.FromTime(virtualWallClock().Add(10*time.Second)), nil)
			cancel()
			if err != nil {
				continue
			}
			if v, _, err := r.Store().Get(ctx, key, rev); err == nil {
				values[rev] = string(v.Value)
			}
		}
	}
	return values
}
