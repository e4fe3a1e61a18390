package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
)

// blockingStore is an archive store. Once the channel `blocked` is closed, writes of bases hang. A base has all keys of
// a cluster at one revision.
type blockingStore struct {
	archive.Store
	blocked chan struct{}
}

// Put implements archive.Store.
func (s blockingStore) Put(ctx context.Context, name string, data []byte) error {
	select {
	case <-s.blocked:
		if strings.Contains(name, "/base/") {
			<-ctx.Done()
			return ctx.Err()
		}
	default:
	}
	return s.Store.Put(ctx, name, data)
}

// TestFollowWhileBaseIsWritten checks that a follower goes on storing changes of keys and of users while it slowly
// writes a new base.
func TestFollowWhileBaseIsWritten(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		store := blockingStore{archive.FolderStore(dir), make(chan struct{})}
		c := Start(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.EnableAccessControl(timeoutContext(t, recoverTimeout))

		f := &archiveFollower{t: t, cl: cl, store: archive.New(store), baseEvery: time.Minute}
		f.start()
		defer func() { f.stop() }()
		f.awaitStored(put(t, cl, "a", "1"))
		close(store.blocked)
		time.Sleep(2 * f.baseEvery)
		f.awaitStored(put(t, cl, "due", "1"))
		f.awaitStored(put(t, cl, "b", "1"))

		m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Admin().UpdateUser(timeoutContext(t, recoverTimeout), client.UserChange{Name: "leaver", Create: true}); err != nil {
			t.Fatal(err)
		}
		hasUser := func() bool {
			time.Sleep(time.Minute)
			users, _, err := f.store.UsersAndRolesAt(t.Context(), m.ClusterID, 0)
			if err != nil {
				t.Fatal(err)
			}
			return strings.Contains(string(users), `"leaver"`)
		}

		if !hasUser() {
			t.Error("the new user is not in the archive")
		}
		if _, err := cl.Admin().DeleteUser(timeoutContext(t, recoverTimeout), "leaver"); err != nil {
			t.Fatal(err)
		}
		if hasUser() {
			t.Error("the deleted user is still in the archive")
		}
	})
}

// TestDeletedUserStaysDeleted deletes a user after a base was made, while no follower is running. The next follower begins
// with changes from before the base. Afterwards, the archive must not have the user.
func TestDeletedUserStaysDeleted(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.EnableAccessControl(timeoutContext(t, recoverTimeout))

		f := startArchiveFollower(t, cl, store)
		defer func() { f.stop() }()
		f.awaitStored(put(t, cl, "a", "1"))
		f.stop()
		for i := range 12 { // more than the follower reads in one batch
			put(t, cl, fmt.Sprint("b", i), string(make([]byte, 900<<10)))
			time.Sleep(time.Second)
		}

		if _, err := cl.Admin().UpdateUser(timeoutContext(t, recoverTimeout), client.UserChange{Name: "leaver", Create: true}); err != nil {
			t.Fatal(err)
		}
		m := backUp(t, cl, store)
		if _, err := cl.Admin().DeleteUser(timeoutContext(t, recoverTimeout), "leaver"); err != nil {
			t.Fatal(err)
		}

		f.start()
		f.awaitStored(put(t, cl, "c", "1"))
		time.Sleep(time.Minute)
		if users, _, err := store.UsersAndRolesAt(t.Context(), m.Cluster, 0); err != nil || strings.Contains(string(users), `"leaver"`) {
			t.Errorf("the newest permissions in the archive are %s, %v", users, err)
		}
	})
}

// interruptedSource is a cluster whose backup is interrupted when all keys have been read.
type interruptedSource struct {
	archive.Source
	stop func()
}

// Hashes implements archive.Source.
func (s interruptedSource) Hashes(ctx context.Context, _ uint64, _ []uint32) ([]archive.Shard, error) {
	s.stop()
	return nil, ctx.Err()
}

// TestBackupResumes interrupts a backup and resumes it. The result must have everything that was written before the
// second call. This must work even if the first attempt took longer than the cluster normally keeps its history.
func TestBackupResumes(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		put(t, cl, "before", "1")

		var revision uint64
		work := func(minutes int) {
			for range minutes {
				time.Sleep(time.Minute)
				revision = put(t, cl, "between", "1")
			}
		}

		ctx, stop := context.WithCancel(t.Context())
		m, err := store.Create(ctx, interruptedSource{archive.NewClusterSource(cl), func() { work(30); stop() }}, archive.CreateOptions{})
		if !errors.Is(err, context.Canceled) {
			t.Fatalf("the interrupted backup ended with %+v, %v", m, err)
		}

		work(3)
		m = backUp(t, cl, store)
		if m.Revision >= revision {
			t.Error("the backup has started again, instead of resuming")
		}
		checkArchiveAtRevision(t, cl, store, m.Cluster, revision)
	})
}
