package raftlog

import (
	"errors"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/store/vfs"
)

// TestRemove: after a log was removed, the next one of the shard is empty, and the logs of other
// shards are as they were. A removal that was interrupted is finished by the next.
func TestRemove(t *testing.T) { eachKind(t, testRemove) }

func testRemove(t *testing.T, kind Kind) {
	dir := t.TempDir()
	factory := func(files vfs.FS) *Factory {
		t.Helper()
		f, err := OpenFactory(Config{Dir: dir, Kind: kind, FS: files})
		if err != nil {
			t.Fatal(err)
		}
		return f
	}

	check := func(f *Factory, shard uint32, want uint64) *Log {
		t.Helper()
		l, err := f.Open(shard, func(err error) { t.Error(err) })
		if err != nil {
			t.Fatal(err)
		}
		term, _ := l.GetUint64([]byte(keyCurrentTerm))
		vote, _ := l.Get([]byte(keyLastVoteCand))
		_, last := l.indexRange()
		if term != want || last != want || (len(vote) > 0) != (want > 0) || l.ResetIfBehind(0, 0) != nil {
			t.Errorf("shard %d has term %d, vote %q and %d entries, want %d: %v", shard, term, vote, last, want, l.ResetIfBehind(0, 0))
		}
		return l
	}

	fill := func(l *Log) {
		t.Helper()
		mustStore(t, l, entries(7, 1, 7))
		l.RecordCommitted(7)
		if err := errors.Join(l.SetUint64([]byte(keyCurrentTerm), 7), l.SetUint64([]byte(keyLastVoteTerm), 7),
			l.Set([]byte(keyLastVoteCand), []byte("n2"))); err != nil {
			t.Fatal(err)
		}
	}

	f := factory(vfs.OS)
	if err := f.Remove(3); err != nil {
		t.Errorf("nothing to remove: %v", err)
	}
	for _, shard := range []uint32{1, 2} {
		fill(check(f, shard, 0))
	}
	if err := f.Remove(1); !errors.Is(err, ErrInUse) {
		t.Errorf("an open log is removed: %v", err)
	}

	for stop := 0; ; stop++ {
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
		files := &stoppingFS{FS: vfs.OS, changesLeft: 1 << 20}
		f = factory(files)
		files.changesLeft = stop
		interrupted := f.Remove(1)
		if interrupted != nil && !errors.Is(interrupted, errStopped) {
			t.Fatal(interrupted)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}

		f = factory(vfs.OS)
		if interrupted != nil {
			if err := f.Remove(1); err != nil {
				t.Fatal(err)
			}
		}
		l := check(f, 1, 0)
		if interrupted == nil {
			if err := l.GetLog(7, new(raft.Log)); !errors.Is(err, raft.ErrLogNotFound) {
				t.Errorf("entry 7: %v", err)
			}
			break
		}
		fill(l)
	}

	check(f, 2, 7)
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
}
