package sim

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
)

// smallDiskRetention keeps so few log entries that disks of some MiB have space for data.
func smallDiskRetention() shard.Retention {
	r := shard.DefaultRetention
	r.LogBytes, r.LogMinEntries = 256<<10, 8
	return r
}

// TestOneSmallDisk fills the disk of one node with kvd's own data, while the others have more space. That node must
// keep a reserve, even after a restart, and report what it lacks. When keys are deleted, it must catch up by itself.
func TestOneSmallDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1, Retention: smallDiskRetention(), DiskSizes: map[string]int64{"n1": 1 << 30, "n2": 1 << 30, "n3": 12 << 20}})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		cl := c.Connect("client", client.Config{})

		value := make([]byte, 64<<10)
		fill := func(from int) {
			t.Helper()
			for i := range 200 {
				if err := putWithTimeout(cl, fmt.Sprint("k", from+i), value, 10*time.Second); err != nil {
					t.Fatalf("put %d: %v", from+i, err)
				}
				time.Sleep(10 * time.Millisecond)
			}
		}
		fill(0)
		checkLags := func(phase string) {
			t.Helper()
			time.Sleep(15 * time.Second) // Raft waits before it retries
			if err := c.Node("n3").Ready(); err == nil || !strings.HasPrefix(err.Error(), "disk is nearly full: ") {
				t.Errorf("%s, n3 reports: %v", phase, err)
			}
			if minFree := c.Disk("n3").MinFree(); minFree < 1<<20 {
				t.Errorf("%s, there were only %d bytes left of the disk of n3", phase, minFree)
			}
		}

		checkLags("with a full disk")
		c.StopNode("n3")
		c.StartNode("n3")
		fill(200)
		checkLags("after a restart")

		if _, err := cl.DeletePrefix(t.Context(), "k"); err != nil {
			t.Fatal(err)
		}
		c.WaitReady(time.Minute, "n3")
		if err := putWithTimeout(cl, "again", value, 10*time.Second); err != nil {
			t.Error(err)
		}
		checkReplicas(t, cl)
	})
}

// TestFullDiskCatchesUpFromLog checks that a replica on a full disk, which lacks few entries, catches up after all
// keys were deleted. It must use the log, which is shorter than any snapshot.
func TestFullDiskCatchesUpFromLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1, DiskSizes: map[string]int64{"n1": 1 << 30, "n2": 1 << 30, "n3": 24 << 20}})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		cl := c.Connect("client", client.Config{})
		put := func(key string, bytes int) {
			t.Helper()
			if err := putWithTimeout(cl, key, make([]byte, bytes), 10*time.Second); err != nil {
				t.Fatal(err)
			}
		}

		for i := 0; c.Metric("n3", "kvd_disk_nearly_full", "") == 0; i++ {
			put(fmt.Sprint("k", i), 8<<10)
			if i > 10000 {
				t.Fatal("the disk of n3 does not fill")
			}
			time.Sleep(100 * time.Millisecond)
		}
		for range 3 {
			put("small", 1)
		}

		if _, err := cl.DeletePrefix(t.Context(), "k"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(30 * time.Second) // Raft waits before it retries
		c.WaitReady(time.Minute, "n3")
		checkReplicas(t, cl)
	})
}

// TestFullFollowerGetsCheckpoint: if a follower with a full disk needs a snapshot, its leader writes a checkpoint even though it
// is never idle and has few changes.
func TestFullFollowerGetsCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl := startOneShard(t, Config{})
		defer c.Close()
		leader := c.leaderOfShard(1)
		c.Disk(c.NamesExcept(leader)[0]).SetSpace(1<<20, 1<<30)
		time.Sleep(5 * time.Second)
		put(t, cl, "key", strings.Repeat("v", 16<<10))
		time.Sleep(5 * time.Second)
		before := c.Metric(leader, "kvd_store_checkpoint_keys_total", "1")
		for range 100 {
			put(t, cl, "key", strings.Repeat("v", 16<<10))
			time.Sleep(300 * time.Millisecond)
		}
		if c.Metric(leader, "kvd_store_checkpoint_keys_total", "1") == before {
			t.Error("the leader wrote no checkpoint")
		}
	})
}

// checkReplicas checks that all replicas have the same data.
func checkReplicas(t *testing.T, cl *client.Client) {
	t.Helper()
	shards, err := cl.Admin().CheckConsistency(t.Context())
	if err != nil {
		t.Error(err)
	}
	for _, s := range shards {
		if s.Verdict != client.VerdictSame {
			t.Errorf("the replicas of shard %d are %s: %+v", s.Shard, s.Verdict, s.Replicas)
		}
	}
}
