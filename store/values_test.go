package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
)

// TestScatteredLargeValues: a put of a large value to any key writes little more than that value, and a checkpoint does not
// read or write other values.
func TestScatteredLargeValues(t *testing.T) {
	const keys, size, overwrites = 4000, 8 << 10, 50
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	mustUpgrade(t, s)
	writeNumberedKeys(t, s, 0, keys, size, func() {})
	mustCheckpoint(t, s)
	written := func() int64 {
		stats := s.view.Load().file.db.Stats().TxStats
		return stats.GetPageAlloc()
	}

	before := written()
	index, rev := s.AppliedIndex()+1, s.Revision()
	b := s.Begin(index, 1)
	for n := range overwrites {
		rev++
		if _, _, err := b.Put(rev, numberedKey(n*keys/overwrites), numberedValue(keys+n, size), 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(rev)
	mustCheckpoint(t, s)

	// A put writes its value, a page of `cur` and one of `val` with other keys.
	if bytesPerPut := (written() - before) / overwrites; bytesPerPut > size+3*4096 {
		t.Errorf("a put of %d bytes wrote %d", size, bytesPerPut)
	}

	mustBeIntact(t, s)
	for n := range overwrites {
		key := numberedKey(n * keys / overwrites)
		for readRev, want := range map[uint64][]byte{0: numberedValue(keys+n, size), rev - overwrites: numberedValue(n*keys/overwrites, size)} {
			if v, ok, err := s.Get(t.Context(), key, readRev); err != nil || !ok || !bytes.Equal(v.Value, want) {
				t.Fatalf("key %d at %d: %d bytes, %v, %v", n, readRev, len(v.Value), ok, err)
			}
		}
	}
}

// TestOverwrittenLargeValues: old values are deleted as fast as new ones are written, so the file stops growing.
func TestOverwrittenLargeValues(t *testing.T) {
	const keys, size, rounds = 500, 8 << 10, 12
	cfg := testConfig(t.TempDir())
	cfg.maxHistoryDropTime = 1
	s := mustOpen(t, cfg)
	defer s.Close()
	mustUpgrade(t, s)
	for round := range uint64(rounds) {
		overwriteAllKeys(t, s, round, keys, size, func(b *Batch) { b.SetCompactedRevision(round << segmentBits) })
	}
	mustBeIntact(t, s)
	s.Close()
	// The file has the live values, the previous round's values, the values that the next checkpoint drops, and free pages.
	if used := usedBytes(t, cfg.Path); used > 6*keys*(size+4096) {
		t.Errorf("%d keys of %d bytes take %d bytes after %d rounds", keys, size, used, rounds)
	}
}

// TestLargeValuesInLargerPages: on a host with larger pages, a rewrite gives them to the file, and external values may
// then be so small that bbolt stores them in another way.
func TestLargeValuesInLargerPages(t *testing.T) {
	page := os.Getpagesize()
	for _, size := range []int{page / 4, page/4 + 100, page / 2, page, 3 * page} {
		cfg := testConfig(t.TempDir())
		createWithPageSize(t, cfg.Path, page/4)
		s := mustOpen(t, cfg)
		defer s.Close()
		mustUpgrade(t, s)
		writeNumberedKeys(t, s, 0, keysPerEntry, size, func() {})
		mustCheckpoint(t, s)

		if _, err := s.rewriteFile(); err != nil {
			t.Fatal(err)
		}
		for n := range keysPerEntry {
			if v, _, err := s.Get(t.Context(), numberedKey(n), 0); err != nil || !bytes.Equal(v.Value, numberedValue(n, size)) {
				t.Fatalf("after a rewrite, a value of %d bytes has %d: %v", size, len(v.Value), err)
			}
		}
		mustBeIntact(t, s)
	}
}

// TestReleasedLargeValues: old values that were held for a backup are deleted while new ones are written.
func TestReleasedLargeValues(t *testing.T) {
	const keys, size, held, rounds = 200, 8 << 10, 5, 12
	cfg := testConfig(t.TempDir())
	cfg.maxHistoryDropTime = 1
	s := mustOpen(t, cfg)
	defer s.Close()
	mustUpgrade(t, s)
	for round := range uint64(rounds) {
		overwriteAllKeys(t, s, round, keys, size, func(b *Batch) {
			if round >= held {
				b.SetCompactedRevision(round << segmentBits)
			}
		})
	}

	old := 0
	err := s.view.Load().file.db.View(func(tx *bbolt.Tx) error {
		segments := tx.Bucket(oldBucket)
		return segments.ForEachBucket(func(name []byte) error {
			return segments.Bucket(name).ForEachBucket(func([]byte) error { old++; return nil })
		})
	})
	if err != nil || old > 2*keys { // the last round's values, and the values that the next checkpoint drops
		t.Errorf("%d values of old versions are left, %v", old, err)
	}
}

// overwriteAllKeys puts all keys, and writes a checkpoint. Each round has its own segment.
func overwriteAllKeys(t *testing.T, s *Store, round uint64, keys, size int, more func(*Batch)) {
	t.Helper()
	b := s.Begin(s.AppliedIndex()+1, 1)
	rev := (round + 1) << segmentBits
	for n := range keys {
		rev++
		if _, _, err := b.Put(rev, numberedKey(n), numberedValue(n, size), 0); err != nil {
			t.Fatal(err)
		}
	}
	more(b)
	b.Commit(rev)
	mustCheckpoint(t, s)
}

// TestExternalBytes: the external part of a value fills its pages, or leaves only space that the rest would not use either.
func TestExternalBytes(t *testing.T) {
	for n, want := range map[int]int{
		0: 0, 1967: 0, 1968: 1968, 4095: 4096 - valueOverhead, 4096: 4096 - valueOverhead, 5000: 5000,
		8 << 10: 8<<10 - valueOverhead, 8<<10 + 476: 8<<10 - valueOverhead, 8<<10 + 477: 8<<10 + 477, 1 << 20: 1<<20 - valueOverhead,
	} {
		if got := externalBytes(n, 4096); got != want {
			t.Errorf("of %d bytes %d are apart, want %d", n, got, want)
		}
	}
}

// TestFlippedValue flips some bits of a large value and of its checksum, for a live and a replaced version. Reads must
// fail, and Check must report it.
func TestFlippedValue(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.Logger = slog.New(slog.DiscardHandler)
	s := mustOpen(t, cfg)
	mustUpgrade(t, s)
	key := []byte("key")
	for i, letter := range []string{"a", "b"} {
		b := s.Begin(s.AppliedIndex()+1, 1)
		if _, _, err := b.Put(uint64(7+i), key, []byte(strings.Repeat(letter, 5000)), 0); err != nil {
			t.Fatal(err)
		}
		b.Commit(uint64(7 + i))
	}
	intact := checkpointedFile(t, s)
	intact = intact[:usedBytes(t, cfg.Path)]

	for rev, letter := range map[uint64]string{7: "a", 8: "b"} {
		value := bytes.LastIndex(intact, []byte(strings.Repeat(letter, 5000)))
		if value < 0 {
			t.Fatal("the value is not in the file")
		}
		for _, offset := range []int{value, value + 2500, value + 4999, value - 1, value - 4} {
			t.Run(fmt.Sprint(letter, " ", offset-value), func(t *testing.T) {
				corrupt := bytes.Clone(intact)
				corrupt[offset] ^= 4
				cfg.Path = filepath.Join(t.TempDir(), "data.db")
				if err := os.WriteFile(cfg.Path, corrupt, 0o600); err != nil {
					t.Fatal(err)
				}

				s := mustOpenUnverified(t, cfg)
				defer s.Close()
				if r, err := s.Check(context.Background()); err != nil || len(r.Faults) == 0 {
					t.Errorf("Check found %v, %v", r.Faults, err)
				}
				if _, _, err := s.Get(t.Context(), key, rev); !errors.Is(err, ErrFailed) || !errors.Is(err, ErrCorrupt) {
					t.Errorf("Get: %v", err)
				}
			})
		}
	}
}

// TestCheckFindsMissingValuesAndRecords: Check reports a value without a record, and a record without its value.
func TestCheckFindsMissingValuesAndRecords(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.Logger = slog.New(slog.DiscardHandler)
	s := mustOpen(t, cfg)
	mustUpgrade(t, s)
	writeNumberedKeys(t, s, 0, keysPerEntry, 5000, func() {})
	intact := checkpointedFile(t, s)

	for want, corrupt := range map[string]func(val *bbolt.Bucket, name []byte) error{
		"it is missing":                func(val *bbolt.Bucket, name []byte) error { return val.DeleteBucket(name) },
		"101 values, records have 100": func(val *bbolt.Bucket, _ []byte) error { _, err := val.CreateBucket([]byte("another")); return err },
	} {
		cfg.Path = filepath.Join(t.TempDir(), "data.db")
		if err := os.WriteFile(cfg.Path, intact, 0o600); err != nil {
			t.Fatal(err)
		}
		mustUpdate(t, cfg.Path, func(tx *bbolt.Tx) error {
			val := tx.Bucket(valBucket)
			name, _ := val.Cursor().First()
			return corrupt(val, bytes.Clone(name))
		})

		s := mustOpenUnverified(t, cfg)
		if r, err := s.Check(t.Context()); err != nil || !strings.Contains(fmt.Sprint(r.Faults), want) {
			t.Errorf("Check found %v, %v; want %q", r.Faults, err, want)
		}
		s.Close()
	}
}
