package raftlog

import (
	"errors"
	"os"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// TestRemoveSyncsClearedIndex: a killed process may have cleared the committed index in the page cache only. Remove does
// not succeed without syncing it, or a power loss would bring the index back without its entries.
func TestRemoveSyncsClearedIndex(t *testing.T) {
	f, err := OpenFactory(Config{Dir: t.TempDir(), Kind: Bolt})
	if err != nil {
		t.Fatal(err)
	}
	// From now on, the index reads as 0 and a sync fails. The factory has no other open file.
	if err := f.commitFile.Close(); err != nil {
		t.Fatal(err)
	}
	if err := f.Remove(1); !errors.Is(err, os.ErrClosed) {
		t.Errorf("got %v, want the error of the sync", err)
	}
}

// syncFirstFS rejects removals until a directory has been synced.
type syncFirstFS struct {
	vfs.FS
	dir    string
	synced bool
}

func (f *syncFirstFS) SyncDir(dir string) error {
	f.synced = f.synced || dir == f.dir
	return f.FS.SyncDir(dir)
}

func (f *syncFirstFS) Remove(name string) error {
	if !f.synced {
		return errors.New("removal before the sync of the data directory")
	}
	return f.FS.Remove(name)
}

// TestResumedMigrationSyncsKind: a killed migration may have switched the kind in the page cache only. The next one
// makes that durable before it deletes the old logs, to which a power loss would otherwise switch back.
func TestResumedMigrationSyncsKind(t *testing.T) {
	eachKind(t, func(t *testing.T, kind Kind) {
		dir := t.TempDir()
		_, closeLog := open(t, kind, dir, vfs.OS, nil)
		closeLog()
		if _, err := Migrate(Config{Dir: dir, FS: &syncFirstFS{FS: vfs.OS, dir: dir}}, kind); err != nil {
			t.Error(err)
		}
	})
}

// TestRestartDropsDeposedSuffix: a deposed leader's entries may outlast a snapshot from a later term. They were never
// committed, so a restart drops them. Otherwise a recovery from quorum loss would commit them after the snapshot.
func TestRestartDropsDeposedSuffix(t *testing.T) {
	eachKind(t, func(t *testing.T, kind Kind) {
		l, closeLog := open(t, kind, t.TempDir(), vfs.OS, nil)
		defer closeLog()
		mustStore(t, l, entries(2, 1, 9))
		l.SetSnapshot(5, 3)

		if err := errors.Join(l.setTerm(3), l.ResetIfBehind(5, 3)); err != nil {
			t.Fatal(err)
		}
		if index, term, err := l.LastEntry(); index != 5 {
			t.Errorf("got last entry %d of term %d (%v), want the snapshot's, 5 of term 3", index, term, err)
		}
	})
}
