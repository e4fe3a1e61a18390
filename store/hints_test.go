package store

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
)

// applyRandomEntries applies random entries up to an index, with puts, deletes and lookups. The entries of all variants
// have the same keys, but different operations. It returns the results of the lookups.
func applyRandomEntries(t *testing.T, s *Store, upTo uint64, variant uint32) (found []Version) {
	t.Helper()
	for index := s.AppliedIndex() + 1; index <= upTo; index++ {
		// The operations draw different amounts from r, so the keys need their own generator.
		keys := rand.New(rand.NewPCG(2, index))
		r := rand.New(rand.NewPCG(1, index))
		b := s.Begin(index, 1)
		b.SetLogEntry(0, variant)

		rev := index * 1000
		for range 40 {
			rev++
			var v Version
			var err error
			switch key := numberedKey(keys.IntN(2000)); (keys.Uint32N(8) + variant) % 8 {
			case 0:
				v, _, err = b.Delete(rev, key)
			case 1:
				v, _, err = b.GetMeta(key)
			case 2:
				expiry := &Expiry{TTLMs: 1 + r.Uint64N(9), DeadlineMs: r.Uint64(), Owner: r.Uint64N(3)}
				v, _, err = b.PutVersion(Version{Key: key, ModRevision: rev, Lease: rev, Expiry: expiry})
			default:
				v, _, err = b.Put(rev, key, make([]byte, r.IntN(300)), r.Uint64N(3))
			}
			if err != nil {
				t.Fatal(err)
			}
			found = append(found, v)
		}
		b.Commit(rev)
	}
	return found
}

// openForReplay opens a store that writes no checkpoint until the caller returns the fileToken.
func openForReplay(t *testing.T, cfg Config) *Store {
	t.Helper()
	s := mustOpen(t, cfg)
	<-s.checkpoint.fileToken
	return s
}

func hintFiles(t *testing.T, s *Store) []string {
	t.Helper()
	paths, err := s.siblingFiles(func(suffix string) bool { return strings.HasPrefix(suffix, hintSuffix) })
	if err != nil {
		t.Fatal(err)
	}
	return paths
}

// TestReplayWithHints: a replay finds the same versions as before the crash, without reading the data file. A checkpoint
// during the replay keeps the hints that the next replay needs, and one after it deletes all of them.
func TestReplayWithHints(t *testing.T) {
	const checkpointed, middle, last = 50, 75, 100
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	applyRandomEntries(t, s, checkpointed, 1)
	mustCheckpoint(t, s)
	<-s.checkpoint.fileToken
	want := applyRandomEntries(t, s, last, 1)
	s.Close()

	s = openForReplay(t, cfg)
	if s.AppliedIndex() != checkpointed {
		t.Fatalf("the store begins at entry %d", s.AppliedIndex())
	}
	if hinted := s.HintedIndex(); hinted != last {
		t.Errorf("there are hints up to entry %d, of %d", hinted, last)
	}
	got := applyRandomEntries(t, s, middle, 1)
	if n := s.batch.lookupStats.fileLookups; n > 0 {
		t.Errorf("the replay has looked up %d keys in the data file", n)
	}
	s.checkpoint.fileToken <- struct{}{}
	mustCheckpoint(t, s)
	s.Close()

	s = openForReplay(t, cfg)
	got = append(got, applyRandomEntries(t, s, last, 1)...)
	if !reflect.DeepEqual(got, want) {
		t.Error("the replay has found other versions")
	}
	// The first run had some of the keys in memory, because it had no checkpoint in the middle.
	if n := int(s.batch.lookupStats.fileLookups); n > len(want)/4 {
		t.Errorf("the second replay has looked up %d of %d keys in the data file", n, len(want)/2)
	}
	s.checkpoint.fileToken <- struct{}{}
	mustCheckpoint(t, s)
	mustBeIntact(t, s)
	if left := hintFiles(t, s); len(left) > 0 {
		t.Errorf("after the checkpoint there are hints in %v", left)
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
}

// TestNoCheckpointDuringReplay: while entries are applied again, a full memtable does not lead to a checkpoint. The first one
// begins after the replay.
func TestNoCheckpointDuringReplay(t *testing.T) {
	const last = 100
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var checkpoints []uint64
		cfg := testConfig(dir)
		cfg.Budget = NewMemoryBudget(BudgetConfig{MemtableBytes: 64 << 10})
		cfg.OnCheckpoint = func(index uint64) { checkpoints = append(checkpoints, index) }
		s := mustOpen(t, cfg)
		defer s.Close()
		s.SetReplayEnd(last)
		for index := range uint64(last) {
			applyRandomEntries(t, s, index+1, 1)
			synctest.Wait()
		}
		if !slices.Equal(checkpoints, []uint64{last}) {
			t.Errorf("checkpoints at entries %v, want one at %d", checkpoints, last)
		}
	})
}

// TestHintsOfAnotherLog: an operator restores an older data file and leaves the hint files in place. Then different
// entries arrive with the same indexes.
func TestHintsOfAnotherLog(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	applyRandomEntries(t, s, 50, 1)
	mustCheckpoint(t, s)
	s.Close()
	older, err := os.ReadFile(cfg.Path)
	if err != nil {
		t.Fatal(err)
	}

	s = mustOpen(t, cfg)
	applyRandomEntries(t, s, 75, 1)
	mustCheckpoint(t, s) // so the next hints do not fit the older data file
	<-s.checkpoint.fileToken
	applyRandomEntries(t, s, 100, 1)
	s.Close()

	if err := os.WriteFile(cfg.Path, older, 0o600); err != nil {
		t.Fatal(err)
	}
	without := testConfig(t.TempDir())
	if err := os.WriteFile(without.Path, older, 0o600); err != nil {
		t.Fatal(err)
	}

	s = openForReplay(t, cfg)
	if len(s.hints.replayReaders) == 0 {
		t.Fatal("there are no hints")
	}
	reference := mustOpen(t, without)
	defer reference.Close()
	if got, want := applyRandomEntries(t, s, 100, 2), applyRandomEntries(t, reference, 100, 2); !reflect.DeepEqual(got, want) {
		t.Error("the store has found versions of another log")
	}
	s.checkpoint.fileToken <- struct{}{}
	mustCheckpoint(t, s)
	mustBeIntact(t, s)
	if err := s.Close(); err != nil {
		t.Error(err)
	}
}

// TestHintsInAnotherOrder: a newer program may look up the keys of an entry in another order.
func TestHintsInAnotherOrder(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	putInOneEntry(t, s, "a", "b")
	putInOneEntry(t, s, "b")
	mustCheckpoint(t, s)

	look := func(s *Store, keys ...string) (found []Version) {
		b := s.Begin(s.AppliedIndex()+1, 1)
		b.SetLogEntry(0, 1)
		for _, key := range keys {
			v, _, err := b.GetMeta([]byte(key))
			if err != nil {
				t.Fatal(err)
			}
			found = append(found, v)
		}
		b.Commit(0)
		return found
	}

	<-s.checkpoint.fileToken
	want := look(s, "a", "b", "c")
	s.Close()

	s = openForReplay(t, cfg)
	defer s.Close()
	if len(s.hints.replayReaders) == 0 {
		t.Fatal("there are no hints")
	}
	if got := look(s, "c", "b", "a"); !reflect.DeepEqual(got, []Version{want[2], want[1], want[0]}) {
		t.Errorf("the store has found %+v; before the crash, in the opposite order, %+v", got, want)
	}
}

// TestWrongHint: a checkpoint that finds a wrong hint does not change the data file. The next replay uses no hints.
func TestWrongHint(t *testing.T) {
	for name, hint := range map[string]struct {
		key string
		mod uint64
	}{"another revision": {"there", 5}, "no such key": {"there", 0}, "an unknown key": {"new", 5}} {
		t.Run(name, func(t *testing.T) {
			cfg := testConfig(t.TempDir())
			s := mustOpen(t, cfg)
			putInOneEntry(t, s, "there")
			mustCheckpoint(t, s)
			s.Close()

			id := entryID{index: 2, term: 1, checksum: 1}
			v := versionMeta{modRevision: hint.mod, createRevision: hint.mod, versionNumber: min(hint.mod, 1)}
			frame := appendHintFrame(nil, id, appendHint(nil, 1, []byte(hint.key), v))
			if err := os.WriteFile(cfg.Path+hintSuffix+"1", frame, 0o600); err != nil {
				t.Fatal(err)
			}

			put := func(s *Store) uint64 {
				b := s.Begin(id.index, id.term)
				b.SetLogEntry(0, id.checksum)
				prev, _, err := b.Put(3<<20, []byte(hint.key), nil, 0)
				if err != nil {
					t.Fatal(err)
				}
				b.Commit(3 << 20)
				return prev.ModRevision
			}

			s = mustOpen(t, cfg)
			if got := put(s); got != hint.mod {
				t.Fatalf("the hint was not used: the put replaces revision %d", got)
			}
			if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrCorrupt) {
				t.Errorf("checkpoint: %v", err)
			}
			s.Close()

			s = mustOpen(t, cfg)
			defer s.Close()
			if s.AppliedIndex() != 1 {
				t.Fatalf("the data file is at entry %d", s.AppliedIndex())
			}
			put(s)
			mustCheckpoint(t, s)
			mustBeIntact(t, s)
		})
	}
}

// TestHintsOnStalledDisk: while hints cannot be written to the disk, entries are still applied, and the memory for hints is
// limited.
func TestHintsOnStalledDisk(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	s.hints.diskMu.Lock()

	const entries, lookups = 100, 1000
	for index := uint64(1); index <= entries; index++ {
		b := s.Begin(index, 1)
		b.SetLogEntry(0, 1)
		for i := range lookups {
			if _, _, err := b.GetMeta(numberedKey(i)); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(0)
	}

	s.hints.mu.Lock()
	if n := len(s.hints.pendingFrames); n < maxHintBytes/2 || n > maxHintBytes+hintHeaderSize {
		t.Errorf("%d bytes of hints wait for the disk, of %d", n, entries*lookups*hintSize)
	}
	s.hints.mu.Unlock()
	s.hints.diskMu.Unlock()
	if err := s.Close(); err != nil {
		t.Error(err)
	}
}

// FuzzHints: no content of a hint file causes a panic, and each frame that is accepted is encoded to the same bytes again.
func FuzzHints(f *testing.F) {
	hints := appendHint(nil, 1, []byte("a"), versionMeta{modRevision: 7, createRevision: 3, versionNumber: 2, lease: 9, valueBytes: 5, inlineBytes: 5})
	hints = appendHint(hints, 3, []byte("b"), versionMeta{})
	frame := appendHintFrame(nil, entryID{5, 2, 77}, hints)
	f.Add(frame)
	f.Add(append(bytes.Clone(frame), frame[:20]...))
	f.Add(make([]byte, 2*hintHeaderSize))

	f.Fuzz(func(t *testing.T, data []byte) {
		data = bytes.Clone(data)
		if len(data) >= hintHeaderSize { // a fuzzer would not find a valid checksum
			end := min(hintHeaderSize+int64(binary.LittleEndian.Uint32(data[4:]))*hintSize, int64(len(data)))
			binary.LittleEndian.PutUint32(data, crc32.Checksum(data[4:end], castagnoli))
		}

		r := hintReader{in: bufio.NewReader(bytes.NewReader(data))}
		for r.next() {
			reencoded := appendHintFrame(nil, r.id, r.hints)
			if !bytes.HasPrefix(data, reencoded) {
				t.Fatalf("%x is read as %x", data, reencoded)
			}
			data = data[len(reencoded):]
			for lookup := range uint32(4) {
				r.find(lookup, []byte("a"))
			}
		}
	})
}
