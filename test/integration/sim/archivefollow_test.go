package sim

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/limits"
)

// archiveFollower runs Archive.Follow, and records its reports and its progress.
type archiveFollower struct {
	t            *testing.T
	cl           *client.Client
	store        *archive.Archive
	baseEvery    time.Duration // time between two bases (copies of all keys); 0: the default
	retention    time.Duration
	flushTimeout time.Duration
	stop         func()

	mu         sync.Mutex // guards the following
	storedUpTo uint64     // the archive has all changes up to this revision
	reports    []string
}

func startArchiveFollower(t *testing.T, cl *client.Client, store *archive.Archive) *archiveFollower {
	f := &archiveFollower{t: t, cl: cl, store: store}
	f.start()
	return f
}

func (f *archiveFollower) start() {
	ctx, cancel := context.WithCancel(f.t.Context())
	var work sync.WaitGroup
	work.Go(func() {
		_ = f.store.Follow(ctx, f.cl, archive.FollowOptions{ // always returns ctx's error
			Location:     "/archive",
			StoreEvery:   2 * time.Second,
			BaseEvery:    f.baseEvery,
			Stored:       f.onStored,
			Report:       f.onReport,
			Retention:    f.retention,
			FlushTimeout: f.flushTimeout,
		})
	})
	f.stop = func() { cancel(); work.Wait() }
}

func (f *archiveFollower) onStored(to uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.storedUpTo = to
}

func (f *archiveFollower) onReport(text string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.reports = append(f.reports, text)
}

// takeReports returns the reports since its last call.
func (f *archiveFollower) takeReports() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	reports := f.reports
	f.reports = nil
	return reports
}

// awaitStored waits until the archive has all changes up to a revision.
func (f *archiveFollower) awaitStored(revision uint64) {
	f.t.Helper()
	for range 600 {
		f.mu.Lock()
		done := f.storedUpTo >= revision
		f.mu.Unlock()
		if done {
			return
		}
		time.Sleep(time.Second)
	}
	f.t.Fatalf("the archive does not have all changes up to %d; the follower reported %q", revision, f.takeReports())
}

// TestFollowOutage checks that a long outage of the cluster is reported once when it begins, and once when it is
// over.
func TestFollowOutage(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		f := startArchiveFollower(t, c.Connect("follower", client.Config{}), store)
		defer func() { f.stop() }()
		f.awaitStored(put(t, cl, "a", "1"))
		f.takeReports()

		for _, name := range c.Names() {
			c.StopNode(name)
			time.Sleep(unlessShort(10*time.Minute, 2*time.Minute))
			if reports := f.takeReports(); len(reports) != 1 || !strings.Contains(reports[0], "retrying") {
				t.Errorf("during an outage, the follower reported %q", reports)
			}
			c.StartNode(name)
		}

		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(time.Minute)
		if reports := f.takeReports(); len(reports) != 1 || !strings.Contains(reports[0], "recovered") {
			t.Errorf("after an outage, the follower reported %q", reports)
		}
	})
}

// TestFollowDuringRecovery: a follower waits for a cluster that has lost its quorum. Once the cluster is recovered, the
// archive gets all changes.
func TestFollowDuringRecovery(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 3})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		for _, name := range []string{"n2", "n3"} {
			c.Crash(name)
			delete(c.peers, name)
		}
		time.Sleep(quietTime)

		operator := c.Connect("recoverer", client.Config{})
		plan, err := operator.Admin().PlanRecovery(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}

		f := startArchiveFollower(t, c.Connect("backup", client.Config{}), store)
		defer func() { f.stop() }()
		time.Sleep(time.Second) // until the follower waits for the quorum
		if err := operator.Admin().Recover(timeoutContext(t, recoverTimeout), plan); err != nil {
			t.Fatal(err)
		}

		f.awaitStored(put(t, operator, "a", "1"))
		last := put(t, operator, "a", "2")
		f.awaitStored(last)
		m, err := operator.Admin().LatestClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		if _, _, err := store.PlanRestore(t.Context(), follow.HistoryID(m), last); err != nil {
			t.Errorf("the last change cannot be restored: %v; the follower reported %q", err, f.takeReports())
		}
	})
}

// TestFollowRolledBackCluster sets all nodes of a cluster back to older snapshots, with and without a running
// follower. The archive must keep the changes from before, report the gap, and store the new changes.
func TestFollowRolledBackCluster(t *testing.T) {
	for _, running := range []bool{true, false} {
		t.Run(fmt.Sprintf("running=%t", running), func(t *testing.T) {
			dir, snapshots := t.TempDir(), t.TempDir()
			store := archive.New(archive.FolderStore(dir))
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, Config{Nodes: 1, Shards: 2})
				defer c.Close()
				c.WaitReady(recoverTimeout, c.Names()...)
				cl := c.Connect("app", client.Config{})
				f := startArchiveFollower(t, c.Connect("follower", client.Config{}), store)
				defer func() { f.stop() }()
				f.awaitStored(put(t, cl, "kept", "1"))

				c.forEachStoppedNode(func(name string) error { return os.CopyFS(filepath.Join(snapshots, name), os.DirFS(c.dataDir(name))) })
				for i := range 30 { // short-lived keys, as leases and locks create
					put(t, cl, fmt.Sprint("brief", i), "")
				}
				put(t, cl, "lost", "1")
				if _, err := cl.DeleteRange(timeoutContext(t, recoverTimeout), "brief", "brieg"); err != nil {
					t.Fatal(err)
				}
				old := put(t, cl, "other", "1")
				if _, err := cl.Delete(timeoutContext(t, recoverTimeout), "other"); err != nil {
					t.Fatal(err)
				}
				f.awaitStored(old + 1)
				time.Sleep(unlessShort(5*time.Minute, 2*time.Minute)) // no changes meanwhile

				if !running {
					f.stop()
				}
				f.takeReports()
				c.forEachStoppedNode(func(name string) error {
					if err := os.RemoveAll(c.dataDir(name)); err != nil {
						return err
					}
					return os.CopyFS(c.dataDir(name), os.DirFS(filepath.Join(snapshots, name)))
				})

				var now uint64
				after := "kept"
				for i := range 20 { // written before the follower stores any of them
					key := fmt.Sprintf("new%02d", i)
					now = put(t, cl, key, "1")
					after += " " + key
				}
				if !running {
					f.start()
				}

				f.awaitStored(now)
				now = put(t, cl, "next", "1")
				f.awaitStored(now)
				if reports := f.takeReports(); !slices.ContainsFunc(reports, func(text string) bool { return strings.Contains(text, "rolled back") }) {
					t.Errorf("the follower reported %q", reports)
				}

				m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
				if err != nil {
					t.Fatal(err)
				}
				for revision, want := range map[uint64]string{old: "kept lost other", now: after + " next"} {
					base, changes, err := store.PlanRestore(t.Context(), m.ClusterID, revision)
					if err != nil {
						t.Errorf("at %d: %v", revision, err)
						continue
					}
					var keys []string
					for l, err := range store.KeysAt(t.Context(), base, changes, revision) {
						if err != nil {
							t.Fatal(err)
						}
						keys = append(keys, l.Key)
					}
					if got := strings.Join(keys, " "); got != want {
						t.Errorf("at %d the archive has %q, want %q", revision, got, want)
					}
				}
			})
		})
	}
}

// TestFollowBulkLoad stops a follower after a deletion, and writes more keys at the same time than one call can read.
// The follower must store all of them when it runs again.
func TestFollowBulkLoad(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		f := startArchiveFollower(t, c.Connect("follower", client.Config{}), store)
		defer func() { f.stop() }()

		last := put(t, cl, "base", "")
		f.awaitStored(last)
		for i := range 20 {
			last = put(t, cl, fmt.Sprint("first", i), "")
		}
		f.awaitStored(last)
		res, err := cl.Delete(timeoutContext(t, recoverTimeout), "first0")
		if err != nil {
			t.Fatal(err)
		}
		f.awaitStored(res.Revision)
		f.stop()

		var loads sync.WaitGroup
		for i := range limits.MaxGetManyKeys + 1 {
			loads.Go(func() {
				if _, err := cl.Put(timeoutContext(t, recoverTimeout), fmt.Sprint("load", i), nil); err != nil {
					t.Error(err)
				}
			})
		}
		loads.Wait()
		last = put(t, cl, "last", "")

		f.start()
		f.awaitStored(last)
	})
}

// forEachStoppedNode stops all nodes, calls the function `do` for each, and starts them again.
func (c *Cluster) forEachStoppedNode(do func(name string) error) {
	c.t.Helper()
	for _, name := range c.Names() {
		c.StopNode(name)
	}
	for _, name := range c.Names() {
		c.failOnError(do(name))
		c.StartNode(name)
	}
	c.WaitReady(recoverTimeout, c.Names()...)
}
