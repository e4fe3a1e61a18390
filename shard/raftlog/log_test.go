package raftlog

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/faultfs"
)

// eachKind runs a test on each kind of logs.
func eachKind(t *testing.T, test func(t *testing.T, kind Kind)) {
	for _, kind := range Kinds {
		t.Run(string(kind), func(t *testing.T) { test(t, kind) })
	}
}

// open opens the log of shard 1 in dir; the function returned closes it.
func open(t *testing.T, kind Kind, dir string, files vfs.FS, onFailure func(error)) (*Log, func()) {
	t.Helper()
	f, err := OpenFactory(Config{Dir: dir, Kind: kind, FS: files})
	if err != nil {
		t.Fatal(err)
	}
	l, err := f.Open(1, onFailure)
	if err != nil {
		t.Fatal(err)
	}
	return l, func() { _ = f.Close() }
}

func entries(term, first, last uint64) []*raft.Log {
	var batch []*raft.Log
	for i := first; i <= last; i++ {
		batch = append(batch, &raft.Log{Index: i, Term: term, Type: raft.LogCommand, Data: []byte{byte(i)}})
	}
	return batch
}

func mustStore(t *testing.T, l *Log, batch []*raft.Log) {
	t.Helper()
	if err := l.StoreLogs(batch); err != nil {
		t.Fatal(err)
	}
}

// endsGoroutine reports whether f ends its goroutine and does not return.
func endsGoroutine(f func()) bool {
	returned := make(chan bool, 1)
	go func() {
		ended := true
		defer func() { returned <- ended }()
		f()
		ended = false
	}()
	return <-returned
}

// TestVoteIsOneWrite: Raft stores a vote's term, and then its candidate. A crash in between must
// not leave the new term with the old candidate.
func TestVoteIsOneWrite(t *testing.T) { eachKind(t, testVoteIsOneWrite) }

func testVoteIsOneWrite(t *testing.T, kind Kind) {
	dir := t.TempDir()
	l, closeLog := open(t, kind, dir, nil, nil)
	vote := func(term uint64, candidate string) {
		t.Helper()
		if err := l.SetUint64([]byte(keyLastVoteTerm), term); err != nil {
			t.Fatal(err)
		}
		if candidate == "" {
			return
		}
		if err := l.Set([]byte(keyLastVoteCand), []byte(candidate)); err != nil {
			t.Fatal(err)
		}
	}
	check := func(phase string) {
		t.Helper()
		term, err := l.GetUint64([]byte(keyLastVoteTerm))
		candidate, err2 := l.Get([]byte(keyLastVoteCand))
		if err != nil || err2 != nil || term != 4 || string(candidate) != "n2" {
			t.Errorf("%s: voted for %q in term %d (%v, %v), want n2 in term 4", phase, candidate, term, err, err2)
		}
	}

	vote(4, "n2")
	vote(5, "")
	check("before the candidate is stored")

	closeLog()
	l, closeLog = open(t, kind, dir, nil, nil)
	defer closeLog()
	check("after a crash in between")
}

// TestSnapshotOverAConflict: a follower installs a snapshot over other entries. At the
// snapshot's index, the log must then return the snapshot's term. Otherwise the leader would
// send the snapshot for ever.
func TestSnapshotOverAConflict(t *testing.T) { eachKind(t, testSnapshotOverAConflict) }

func testSnapshotOverAConflict(t *testing.T, kind Kind) {
	l, closeLog := open(t, kind, t.TempDir(), nil, nil)
	defer closeLog()
	mustStore(t, l, entries(2, 1, 20))
	l.SetSnapshot(15, 3)

	var e raft.Log
	if err := l.GetLog(15, &e); err != nil || e.Term != 3 {
		t.Fatalf("entry of the snapshot: term %d, %v; want 3", e.Term, err)
	}
	if err := l.GetLog(14, &e); !errors.Is(err, raft.ErrLogNotFound) {
		t.Fatalf("entry below the snapshot: %v", err)
	}

	// Raft then replaces the later entries, as with any conflict.
	if err := l.DeleteRange(16, 20); err != nil {
		t.Fatal(err)
	}
	mustStore(t, l, entries(3, 16, 18))
	if err := l.GetLog(16, &e); err != nil || e.Term != 3 {
		t.Fatalf("entry after the snapshot: term %d, %v", e.Term, err)
	}
	if err := l.GetLog(15, &e); err != nil || e.Term != 3 {
		t.Fatalf("entry of the snapshot, later: term %d, %v", e.Term, err)
	}
}

// TestAppendBelowTheLog: a leader may send entries that a checkpoint has removed from the log, because a response was lost
// or an append was partly rejected. Without them, the append begins at the snapshot, which Raft can compare.
func TestAppendBelowTheLog(t *testing.T) { eachKind(t, testAppendBelowTheLog) }

func testAppendBelowTheLog(t *testing.T, kind Kind) {
	l, closeLog := open(t, kind, t.TempDir(), nil, nil)
	defer closeLog()
	mustStore(t, l, entries(2, 1, 20))
	for _, trimmed := range []uint64{0, 12, 15} {
		if trimmed > 0 {
			l.SetSnapshot(15, 2)
			if err := l.DeleteRange(1, trimmed); err != nil {
				t.Fatal(err)
			}
		}

		for prev := range uint64(19) {
			for last := prev; last <= 18; last++ {
				a := &raft.AppendEntriesRequest{PrevLogEntry: prev, Entries: entries(2, prev+1, last), LeaderCommitIndex: last}
				if prev > 0 {
					a.PrevLogTerm = 2
				}
				if err := l.SkipTrimmed(a); err != nil {
					t.Error(err)
				}

				var stored raft.Log
				if a.PrevLogEntry > 0 && (l.GetLog(a.PrevLogEntry, &stored) != nil || stored.Term != a.PrevLogTerm) {
					t.Errorf("log cut up to %d: entries after %d up to %d: Raft cannot compare entry %d", trimmed, prev, last, a.PrevLogEntry)
				}
				if n := len(a.Entries); last > max(prev, 15) && (n == 0 || a.Entries[n-1].Index != last || a.Entries[0].Index != a.PrevLogEntry+1) {
					t.Errorf("log cut up to %d: entries after %d up to %d: %d are left, after %d", trimmed, prev, last, n, a.PrevLogEntry)
				}

				// A leader on an old copy of its data directory writes new entries there.
				b := &raft.AppendEntriesRequest{PrevLogEntry: prev, Entries: entries(3, prev+1, last), LeaderCommitIndex: prev}
				if err := l.SkipTrimmed(b); err == nil && len(b.Entries) == 0 && b.PrevLogEntry == 0 && last > prev {
					t.Errorf("log cut up to %d: uncommitted entries after %d up to %d are confirmed", trimmed, prev, last)
				}
				for _, e := range a.Entries {
					if e.Index <= 15 && l.GetLog(e.Index, &stored) != nil {
						t.Errorf("log cut up to %d: entries after %d up to %d: Raft cannot compare entry %d", trimmed, prev, last, e.Index)
					}
				}
			}
		}
	}
}

// TestLastEntry: a node votes by its last entry, or by its snapshot if that goes further.
func TestLastEntry(t *testing.T) { eachKind(t, testLastEntry) }

func testLastEntry(t *testing.T, kind Kind) {
	l, closeLog := open(t, kind, t.TempDir(), vfs.OS, nil)
	defer closeLog()
	want := func(wantIndex, wantTerm uint64) {
		t.Helper()
		if index, term, err := l.LastEntry(); err != nil || index != wantIndex || term != wantTerm {
			t.Errorf("tip at %d of term %d, %v; want %d of %d", index, term, err, wantIndex, wantTerm)
		}
	}

	want(0, 0)
	mustStore(t, l, entries(2, 1, 10))
	want(10, 2)
	l.SetSnapshot(10, 2)
	want(10, 2)
	mustStore(t, l, entries(3, 11, 12))
	want(12, 3)
	if err := l.DeleteRange(11, 12); err != nil {
		t.Fatal(err)
	}
	want(10, 2)
	l.SetSnapshot(20, 4)
	want(20, 4)
}

func TestLogBehindTheStore(t *testing.T) { eachKind(t, testLogBehindTheStore) }

func testLogBehindTheStore(t *testing.T, kind Kind) {
	dir := t.TempDir()
	l, closeLog := open(t, kind, dir, nil, nil)
	if err := l.SetUint64([]byte(keyCurrentTerm), 3); err != nil {
		t.Fatal(err)
	}
	mustStore(t, l, entries(2, 1, 20))
	closeLog()

	for _, tc := range []struct {
		name        string
		index, term uint64
		lost        bool
		first, last uint64
	}{
		{"within the log", 10, 2, false, 1, 20},
		{"of a term that the log never knew", 10, 4, true, 1, 20},
		{"of another term at its index", 15, 3, false, 0, 0},
		{"ahead of an empty log", 15, 3, false, 0, 0},
	} {
		l, closeLog := open(t, kind, dir, nil, nil)
		err := l.ResetIfBehind(tc.index, tc.term)
		if errors.Is(err, ErrLost) != tc.lost || (!tc.lost && err != nil) {
			t.Errorf("store %s: %v", tc.name, err)
		}
		if first, last := l.indexRange(); first != tc.first || last != tc.last {
			t.Errorf("store %s: log holds %d to %d, want %d to %d", tc.name, first, last, tc.first, tc.last)
		}
		closeLog()
	}

	for _, path := range []string{filepath.Join(dir, "shard-1", "log.db"), filepath.Join(dir, "log")} {
		if err := os.RemoveAll(path); err != nil {
			t.Fatal(err)
		}
	}
	l, closeLog = open(t, kind, dir, nil, nil)
	defer closeLog()
	if err := l.ResetIfBehind(10, 2); !errors.Is(err, ErrLost) {
		t.Errorf("a log that is gone: %v, want ErrLost", err)
	}
}

func TestFailedDiskEndsRaftsGoroutine(t *testing.T) { eachKind(t, testFailedDiskEndsRaftsGoroutine) }

func testFailedDiskEndsRaftsGoroutine(t *testing.T, kind Kind) {
	files := faultfs.New()
	var failures atomic.Int32
	l, closeLog := open(t, kind, t.TempDir(), files, func(error) { failures.Add(1) })
	defer closeLog()
	if err := l.SetUint64([]byte(keyCurrentTerm), 1); err != nil {
		t.Fatal(err)
	}
	mustStore(t, l, entries(1, 1, 3))

	files.Break(errors.New("broken"))
	if err := l.StoreLogs(entries(1, 4, 4)); err == nil {
		t.Fatal("entry stored on a broken disk")
	}
	if err := l.StoreLogs(entries(1, 4, 4)); !errors.Is(err, ErrFailed) {
		t.Fatalf("later write: %v", err)
	}
	if failures.Load() != 1 || l.Err() == nil || !l.Stalled() {
		t.Fatalf("%d failures told, error %v, stalled %t", failures.Load(), l.Err(), l.Stalled())
	}

	if !endsGoroutine(func() { _ = l.GetLog(1, new(raft.Log)) }) {
		t.Error("GetLog returned: raft may panic")
	}
	if !endsGoroutine(func() { _ = l.SetUint64([]byte(keyCurrentTerm), 2) }) {
		t.Error("SetUint64 returned: raft panics")
	}
}

// hangingDisk hangs in writes, and fails reads.
type hangingDisk struct {
	backend
	gate chan struct{}
}

func (d hangingDisk) StoreLogs([]*raft.Log) error    { <-d.gate; return nil }
func (d hangingDisk) GetLog(uint64, *raft.Log) error { return errors.New("unreadable") }

func (d hangingDisk) DeleteRange(uint64, uint64) error { <-d.gate; return nil }

// TestStalled: an append that hangs is noticed, also if it waits for a deletion that hangs.
func TestStalled(t *testing.T) {
	t.Run("append", func(t *testing.T) { testStalled(t, false) })
	t.Run("deletion", func(t *testing.T) { testStalled(t, true) })
}

func testStalled(t *testing.T, deleting bool) {
	synctest.Test(t, func(t *testing.T) {
		cfg := Config{Dir: "none"}.withDefaults()
		gate := make(chan struct{})
		found := storedLog{first: 1, last: 10}
		l, err := newLog(cfg, 1, "none", hangingDisk{voidStable{}, gate}, found, nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		if deleting {
			go func() {
				if err := l.DeleteRange(1, 5); err != nil {
					t.Error(err)
				}
			}()
			synctest.Wait()
		}

		done := make(chan error, 1)
		go func() { done <- l.StoreLogs(entries(1, 11, 11)) }()
		time.Sleep(stallAfter / 2)
		if l.Stalled() {
			t.Error("stalled too early")
		}
		time.Sleep(stallAfter)
		if !l.Stalled() {
			t.Error("a write that hangs was not noticed")
		}

		close(gate)
		if err := <-done; err != nil || l.Stalled() {
			t.Errorf("after the write: %v, stalled %t", err, l.Stalled())
		}
	})
}

// TestUnreadableEntry: the first failed read must not return to Raft, which would panic.
func TestUnreadableEntry(t *testing.T) {
	cfg := Config{Dir: "none"}.withDefaults()
	failed := false
	l, err := newLog(cfg, 1, "none", hangingDisk{backend: voidStable{}}, storedLog{first: 1, last: 3}, nil, func(error) { failed = true })
	if err != nil {
		t.Fatal(err)
	}
	if !endsGoroutine(func() { _ = l.GetLog(2, new(raft.Log)) }) || !failed {
		t.Error("GetLog of an unreadable entry returned")
	}
}

// voidStable is a backend with no stable state.
type voidStable struct{ backend }

func (voidStable) GetUint64([]byte) (uint64, error) { return 0, nil }
func (voidStable) Get([]byte) ([]byte, error)       { return nil, raftboltdb.ErrKeyNotFound }

func TestDeleteRangeAndLastCommand(t *testing.T) { eachKind(t, testDeleteRangeAndLastCommand) }

func testDeleteRangeAndLastCommand(t *testing.T, kind Kind) {
	l, closeLog := open(t, kind, t.TempDir(), nil, nil)
	defer closeLog()
	batch := entries(1, 1, 3*maxDeletedEntries)
	batch[2*maxDeletedEntries+9].Type = raft.LogNoop // index 2010
	for i := 0; i < len(batch); i += 500 {
		mustStore(t, l, batch[i:i+500])
	}
	if index, err := l.LastCommandIndex(2*maxDeletedEntries + 10); err != nil || index != 2*maxDeletedEntries+9 {
		t.Errorf("last command is %d, %v", index, err)
	}

	if err := l.DeleteRange(1, 2*maxDeletedEntries+9); err != nil {
		t.Fatal(err)
	}
	if index, err := l.LastCommandIndex(2*maxDeletedEntries + 10); err != nil || index != 0 {
		t.Errorf("last command is %d, %v; want none", index, err)
	}
	if first, last := l.indexRange(); first != 2*maxDeletedEntries+10 || last != 3*maxDeletedEntries {
		t.Errorf("log holds %d to %d", first, last)
	}

	if err := l.DeleteRange(2*maxDeletedEntries+11, 3*maxDeletedEntries); err != nil {
		t.Fatal(err)
	}
	if first, last := l.indexRange(); first != 2*maxDeletedEntries+10 || last != first {
		t.Errorf("log holds %d to %d", first, last)
	}

	if err := l.StoreLogs(entries(1, 5000, 5000)); err != nil {
		t.Errorf("after a gap, which a snapshot covers: %v", err)
	}
	if err := l.StoreLogs(entries(1, 4000, 4000)); !errors.Is(err, ErrOutOfOrder) {
		t.Errorf("backwards: %v", err)
	}
}

// TestDeleteBothEnds: Raft's snapshot goroutine deletes the front of the log while its main
// goroutine replaces the end. Entries that are stored then stay, in memory and on disk.
func TestDeleteBothEnds(t *testing.T) {
	eachKind(t, func(t *testing.T, kind Kind) {
		dir := t.TempDir()
		l, closeLog := open(t, kind, dir, nil, nil)
		for range 20 {
			if err := l.DeleteRange(1, 60); err != nil {
				t.Fatal(err)
			}
			mustStore(t, l, entries(1, 1, 60))

			var wg sync.WaitGroup
			wg.Go(func() {
				if err := l.DeleteRange(1, 50); err != nil {
					t.Error(err)
				}
			})
			if err := l.DeleteRange(51, 60); err != nil {
				t.Fatal(err)
			}
			mustStore(t, l, entries(2, 51, 51))
			wg.Wait()

			closeLog()
			l, closeLog = open(t, kind, dir, nil, nil)
			if first, last := l.indexRange(); first != 51 || last != 51 {
				t.Fatalf("there are %d to %d", first, last)
			}
		}
		closeLog()
	})
}
