package sim

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
)

// The size of a disk with a reserve of 640 MiB, and amounts of free space on it.
const (
	largeDiskBytes = 10 << 30
	freeWhenLow    = 1 << 30
	freeWhenFull   = 10 << 20
)

// TestBackupSurvivesOneFullDisk: a continuous backup that is behind has no gap after one of three disks was full, whatever has
// happened to another replica meanwhile.
func TestBackupSurvivesOneFullDisk(t *testing.T) {
	for _, tc := range []struct {
		name                      string
		leaderIsFull, crash, wipe bool
	}{
		{name: "follower"},
		{name: "leader", leaderIsFull: true},
		{name: "another is unreachable", crash: true},
		{name: "another is wiped", wipe: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			store := archive.New(archive.FolderStore(t.TempDir()))
			synctest.Test(t, func(t *testing.T) {
				c, cl := startOneShard(t, Config{Latency: time.Millisecond})
				defer c.Close()
				f := startArchiveFollower(t, cl, store)
				defer func() { f.stop() }()
				f.awaitStored(put(t, cl, "probe", "stored"))
				f.stop()
				f.takeReports()
				put(t, cl, "probe", "only in the history")
				put(t, cl, "probe", "overwritten")

				leader := c.leaderOfShard(1)
				full, other := c.NamesExcept(leader)[0], c.NamesExcept(leader)[1]
				if tc.leaderIsFull {
					full = leader
				}
				c.Disk(full).SetSpace(freeWhenFull, largeDiskBytes)
				time.Sleep(2 * time.Second)
				switch {
				case tc.crash:
					c.Crash(other)
				case tc.wipe:
					noError(t, c.crashAndWipe(other))
					c.StartNode(other)
				}
				time.Sleep(30 * time.Second)

				c.Disk(full).SetSpace(largeDiskBytes, largeDiskBytes)
				f.start()
				f.expectRestorable("after", f.awaitStored)
				for _, text := range f.takeReports() {
					t.Errorf("the backup reported %q, want it to continue without a gap", text)
				}
			})
		})
	}
}

// TestFullMajorityDropsHolds: once a shard rejects new data because most of its disks lack space, no hold keeps deleted keys.
func TestFullMajorityDropsHolds(t *testing.T) {
	for name, free := range map[string]int64{"second disk is full": freeWhenFull, "second disk is low": freeWhenLow} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, cl := startOneShard(t, Config{})
				defer c.Close()
				hold, err := cl.Admin().HoldHistory(t.Context())
				noError(t, err)
				defer hold.Abandon()
				revision := put(t, cl, "key", "v")
				_, err = cl.Delete(t.Context(), "key")
				noError(t, err)

				c.Disk("n1").SetSpace(freeWhenFull, largeDiskBytes)
				c.Disk("n2").SetSpace(free, largeDiskBytes)
				time.Sleep(10 * time.Second)
				if _, err := cl.Get(t.Context(), "key", client.AtRevision(revision)); !errors.Is(err, client.ErrCompacted) {
					t.Errorf("read of the deleted key: got %v, want ErrCompacted", err)
				}
			})
		})
	}
}

// TestRestartEndsShortHistory: if a node exits on a full disk and restarts with free space, its shards return to their normal
// history retention without waiting for its last notice to expire.
func TestRestartEndsShortHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl := startOneShard(t, Config{})
		defer c.Close()
		full := c.NamesExcept(c.leaderOfShard(1))[0]
		c.Disk(full).SetSpace(freeWhenFull, largeDiskBytes)
		time.Sleep(2 * time.Second)
		c.Crash(full)
		c.StartNode(full)
		c.Disk(full).SetSpace(largeDiskBytes, largeDiskBytes)

		revision := put(t, cl, "key", "1")
		put(t, cl, "key", "2")
		time.Sleep(15 * time.Second)
		if _, err := cl.Get(t.Context(), "key", client.AtRevision(revision)); err != nil {
			t.Errorf("read at a revision after the restart: %v", err)
		}
	})
}
