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

// TestRestoreWhileArchiveGrows interrupts a restore. Then it deletes a key in the old cluster, and the archive stores
// this change, too. The second attempt must restore the revision that the first one has chosen.
func TestRestoreWhileArchiveGrows(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		old := Start(t, Config{Nodes: 1, Shards: 2})
		defer old.Close()
		old.WaitReady(recoverTimeout, old.Names()...)
		cl := old.Connect("app", client.Config{})
		f := startArchiveFollower(t, old.Connect("follower", client.Config{}), store)
		defer func() { f.stop() }()
		const keys = 6 // some are in the new cluster when the restore is interrupted
		last := uint64(0)
		for i := range keys {
			last = put(t, cl, fmt.Sprint("key", i), string(make([]byte, 900<<10)))
		}
		f.awaitStored(last)

		fresh := Start(t, Config{Nodes: 1, Shards: 3})
		defer fresh.Close()
		fresh.WaitReady(recoverTimeout, fresh.Names()...)
		restorer := fresh.Connect("restorer", client.Config{})
		ctx, interrupt := context.WithCancel(timeoutContext(t, recoverTimeout))
		m, o := latestRestorePoint(t, store, cl)
		first := o.Revision
		o.Progress = func(n uint64) {
			if n == keys {
				interrupt()
			}
		}
		if _, err := store.Restore(ctx, restorer, m, o); !errors.Is(err, context.Canceled) {
			t.Fatalf("the first attempt: %v", err)
		}
		if _, err := cl.Delete(timeoutContext(t, recoverTimeout), "key0"); err != nil {
			t.Fatal(err)
		}
		f.awaitStored(put(t, cl, "later", "x"))

		m, o = latestRestorePoint(t, store, cl)
		o.RevisionIsDefault = false
		if _, err := store.Restore(timeoutContext(t, recoverTimeout), restorer, m, o); !errors.Is(err, client.ErrRefused) {
			t.Errorf("restore of another revision, chosen by the user: %v", err)
		}
		o.RevisionIsDefault = true
		done, err := store.Restore(timeoutContext(t, recoverTimeout), restorer, m, o)
		if err != nil || done.KeyCount != keys || done.Revision != first || o.Revision <= first {
			t.Errorf("the second attempt restores %+v, %v; the first one began with %d", done, err, first)
		}
		if records, err := restorer.Admin().Archives(timeoutContext(t, recoverTimeout)); err != nil || len(records) != 0 {
			t.Errorf("the restored cluster has records of archives: %v, %v", records, err)
		}
	})
}

// TestRestoreOfChosenRevision interrupts a restore to a revision that the user has chosen. If the user repeats the
// restore without a revision, it must not restore another one: it must be rejected, and the error must name the time
// that was chosen before.
func TestRestoreOfChosenRevision(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		old := Start(t, Config{Nodes: 1, Shards: 2})
		defer old.Close()
		old.WaitReady(recoverTimeout, old.Names()...)
		cl := old.Connect("app", client.Config{})
		f := startArchiveFollower(t, old.Connect("follower", client.Config{}), store)
		defer func() { f.stop() }()
		const keys = 6 // some are in the new cluster when the restore is interrupted
		wanted := uint64(0)
		for i := range keys {
			wanted = put(t, cl, fmt.Sprint("key", i), string(make([]byte, 900<<10)))
			if i == 0 {
				f.awaitStored(wanted) // so that there is a base before the other keys
			}
		}
		time.Sleep(time.Second)
		f.awaitStored(put(t, cl, "later", "x"))

		fresh := Start(t, Config{Nodes: 1, Shards: 3})
		defer fresh.Close()
		fresh.WaitReady(recoverTimeout, fresh.Names()...)
		restorer := fresh.Connect("restorer", client.Config{})
		last, o := latestRestorePoint(t, store, cl)
		choose := func(revision uint64) (*archive.Manifest, archive.RestoreOptions) {
			t.Helper()
			m, segments, err := store.PlanRestore(t.Context(), last.Cluster, revision)
			if err != nil {
				t.Fatal(err)
			}
			return m, archive.RestoreOptions{Revision: revision, Segments: segments}
		}

		ctx, interrupt := context.WithCancel(timeoutContext(t, recoverTimeout))
		m, chosen := choose(wanted)
		chosen.Progress = func(n uint64) {
			if n == keys {
				interrupt()
			}
		}
		if _, err := store.Restore(ctx, restorer, m, chosen); !errors.Is(err, context.Canceled) {
			t.Fatalf("the first attempt: %v", err)
		}

		chosenTime := client.TimeOf(wanted)
		_, err := store.Restore(timeoutContext(t, recoverTimeout), restorer, last, o)
		if !errors.Is(err, client.ErrRefused) || !strings.Contains(err.Error(), chosenTime.UTC().Format("15:04:05.000")) {
			t.Errorf("without the chosen time: %v", err)
		}

		m, chosen = choose(client.RevisionAt(chosenTime)) // users give the time in milliseconds
		if done, err := store.Restore(timeoutContext(t, recoverTimeout), restorer, m, chosen); err != nil || done.KeyCount != keys || done.Revision != wanted {
			t.Errorf("with the chosen time: %+v, %v", done, err)
		}
	})
}

// latestRestorePoint returns the newest state of a cluster that an archive can restore, as kvctl does by default.
func latestRestorePoint(t *testing.T, store *archive.Archive, cl *client.Client) (*archive.Manifest, archive.RestoreOptions) {
	t.Helper()
	c, err := cl.Admin().ClusterMap(timeoutContext(t, time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	bases, err := store.BaseBackups(t.Context(), c.ClusterID)
	if err != nil || len(bases) == 0 {
		t.Fatalf("%d bases, %v", len(bases), err)
	}
	stored, err := store.Segments(t.Context(), c.ClusterID)
	if err != nil {
		t.Fatal(err)
	}
	m := bases[len(bases)-1]
	segments, to := archive.ContiguousSegments(stored, m.Revision)
	return m, archive.RestoreOptions{Revision: to, Segments: segments, RevisionIsDefault: true}
}
