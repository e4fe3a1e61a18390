package sim

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/follow"
)

// expectRestorable writes a key, calls wait with its revision, and checks that the newest restore point has it.
func (f *archiveFollower) expectRestorable(value string, wait func(uint64)) {
	t, ctx := f.t, f.t.Context()
	t.Helper()
	wait(put(t, f.cl, "probe", value))
	m, err := f.cl.Admin().LatestClusterMap(ctx)
	noError(t, err)
	f.mu.Lock()
	reported := f.storedUpTo
	f.mu.Unlock()
	base, segments, err := f.store.PlanRestore(ctx, follow.HistoryID(m), reported)
	noError(t, err)
	got := ""
	for kv, err := range f.store.KeysWithPrefixAt(ctx, base, segments, reported, "probe") {
		noError(t, err)
		got = string(kv.Value)
	}
	if got != value {
		t.Fatalf("restored %q, want %q; the follower reported %q", got, value, f.takeReports())
	}
}

// TestFollowLostFiles: what a follower reports can be restored, whichever files have disappeared before, and after it has
// stopped. Forgetting it releases its history.
func TestFollowLostFiles(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		put(t, cl, "a", "1")
		f := &archiveFollower{t: t, cl: cl, store: archive.New(archive.FolderStore(dir)), flushTimeout: time.Minute}
		f.start()
		defer f.stop()

		f.expectRestorable("first", f.awaitStored)
		for _, pattern := range []string{"*", "*/base/*/manifest.json", "*/base/*/*.zst", "*/changes"} {
			f.expectRestorable("before "+pattern, f.awaitStored)
			names, err := filepath.Glob(filepath.Join(dir, pattern))
			noError(t, err)
			for _, name := range names {
				noError(t, os.RemoveAll(name))
			}
			if pattern == "*/changes" {
				time.Sleep(5 * time.Minute)
			}
			f.expectRestorable(pattern, f.awaitStored)
		}
		f.expectRestorable("last", func(uint64) { f.stop() })

		old := put(t, cl, "a", "2")
		put(t, cl, "a", "3")
		noError(t, archive.Forget(t.Context(), cl, archive.GlobalName("/archive")))
		_, err := cl.Admin().Compact(t.Context(), client.Compaction{})
		noError(t, err)
		if _, err := cl.Get(t.Context(), "a", client.AtRevision(old)); !errors.Is(err, client.ErrCompacted) {
			t.Errorf("got %v after a compaction, want %v", err, client.ErrCompacted)
		}
	})
}

// smallVolume is full once it has three base backups.
type smallVolume struct{ archive.FolderStore }

func (v smallVolume) Put(ctx context.Context, name string, data []byte) error {
	if bases, _ := filepath.Glob(filepath.Join(string(v.FolderStore), "*/base/*/manifest.json")); len(bases) >= 3 {
		return syscall.ENOSPC
	}
	return v.FolderStore.Put(ctx, name, data)
}

// TestFollowFullVolume: a shorter retention frees a full volume.
func TestFollowFullVolume(t *testing.T) {
	store := archive.New(smallVolume{archive.FolderStore(t.TempDir())})
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 1})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		// Pruning also depends on the follower's clock, so let that catch up with the node's.
		c.StopNode("n1")
		time.Sleep(bubbleClockOffset)
		c.JumpClock("n1", -bubbleClockOffset)
		c.StartNode("n1")
		c.WaitReady(recoverTimeout, "n1")

		f := &archiveFollower{t: t, cl: c.Connect("app", client.Config{}), store: store, baseEvery: 5 * time.Second}
		f.start()
		for i := range 30 {
			put(t, f.cl, "a", fmt.Sprint(i))
			time.Sleep(time.Second)
		}
		f.stop()

		f.retention, f.baseEvery = time.Second, time.Hour
		f.start()
		defer f.stop()
		f.expectRestorable("pruned", f.awaitStored)
	})
}

// TestFollowMetaRecovery: the backup continues under the new history ID although no data shard was interrupted.
func TestFollowMetaRecovery(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 5, Shards: 1})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		f := startArchiveFollower(t, c.Connect("app", client.Config{}), store)
		defer f.stop()
		f.expectRestorable("before", f.awaitStored)
		m, err := f.cl.Admin().LatestClusterMap(t.Context())
		noError(t, err)
		for _, name := range c.Names() {
			if !slices.Contains(m.Shards[0].Replicas[:2], name) {
				c.Crash(name)
				delete(c.peers, name)
			}
		}
		time.Sleep(quietTime)

		operator := c.Connect("operator", client.Config{}).Admin()
		plan, err := operator.PlanRecovery(timeoutContext(t, recoverTimeout))
		noError(t, err)
		noError(t, operator.Recover(timeoutContext(t, recoverTimeout), plan))
		f.expectRestorable("after", f.awaitStored)
	})
}

// TestRestoreDropsCursors: a cluster that is restored from the backup of a standby is no standby.
func TestRestoreDropsCursors(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	var base *archive.Manifest
	withNewCluster := func(do func(*testing.T, *client.Client)) {
		synctest.Test(t, func(t *testing.T) {
			c := Start(t, Config{Nodes: 1, Shards: 1})
			defer c.Close()
			c.WaitReady(recoverTimeout, c.Names()...)
			do(t, c.Connect("app", client.Config{}))
		})
	}

	withNewCluster(func(t *testing.T, cl *client.Client) {
		for _, key := range []string{"kvd/mirror", "{consul/dc1}amirror", "{etcd/default}amirror", "{zookeeper/default}amirror", "{user}amirror"} {
			put(t, cl, key, "{}")
		}
		var err error
		base, err = store.Create(t.Context(), archive.NewClusterSource(cl), archive.CreateOptions{})
		noError(t, err)
	})

	withNewCluster(func(t *testing.T, cl *client.Client) {
		for range 2 { // the second restore finds that it is done
			result, err := store.Restore(t.Context(), cl, base, archive.RestoreOptions{})
			noError(t, err)
			if result.KeyCount != 1 {
				t.Errorf("restored %d keys, want only that of the user", result.KeyCount)
			}
		}
	})
}

// TestFollowPastRolledBackBase: a rollback undoes the writes in a base that is newer than the last segment. Restores of later
// revisions must not bring them back.
func TestFollowPastRolledBackBase(t *testing.T) {
	t.Run("put", func(t *testing.T) { followPastRolledBackBase(t, client.OpPut("key", []byte("rolled back"))) })
	t.Run("delete", func(t *testing.T) { followPastRolledBackBase(t, client.OpDelete("key")) })
}

func followPastRolledBackBase(t *testing.T, undone client.Op) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	snapshot := t.TempDir()
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		f := startArchiveFollower(t, c.Connect("follower", client.Config{}), store)
		defer func() { f.stop() }()
		f.awaitStored(put(t, cl, "key", "kept"))
		f.stop()

		c.forEachStoppedNode(func(name string) error { return os.CopyFS(snapshot, os.DirFS(c.dataDir(name))) })
		_, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{undone}})
		noError(t, err)
		backUp(t, cl, store)
		c.forEachStoppedNode(func(name string) error {
			noError(t, os.RemoveAll(c.dataDir(name)))
			return os.CopyFS(c.dataDir(name), os.DirFS(snapshot))
		})

		cl = c.Connect("restarted", client.Config{})
		f = startArchiveFollower(t, cl, store)
		f.awaitStored(put(t, cl, "other", "1"))
		last := put(t, cl, "other", "2")
		f.awaitStored(last)
		checkArchiveAtRevision(t, cl, store, m.ClusterID, last)
	})
}
