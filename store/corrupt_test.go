package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// createFilled creates a store with some data and closes it. It returns the store's configuration and the writer of the
// data.
func createFilled(t *testing.T, seed uint64) (Config, *randomWriter) {
	t.Helper()
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	mustUpgrade(t, s)
	w := newRandomWriter(seed, 500)
	for range 500 {
		w.applyEntry(t, s)
	}
	mustCheckpoint(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	return cfg, w
}

// checkpointedFile writes a checkpoint, closes the store, and returns its data file.
func checkpointedFile(t *testing.T, s *Store) []byte {
	t.Helper()
	mustCheckpoint(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(s.config.Path)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// TestFlippedBytes corrupts a file at random positions. The store must report the corruption or return correct results. It
// must never crash or return wrong results.
func TestFlippedBytes(t *testing.T) {
	for _, listless := range []bool{false, true} {
		t.Run(fmt.Sprint("listless ", listless), func(t *testing.T) { testFlippedBytes(t, listless) })
	}
}

// testFlippedBytes corrupts a file, with or without a freelist.
func testFlippedBytes(t *testing.T, listless bool) {
	seed := seeded.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 7))
	cfg, w := createFilled(t, seed)
	if listless {
		dropFreelist(t, cfg.Path)
	}
	intact, err := os.ReadFile(cfg.Path)
	if err != nil {
		t.Fatal(err)
	}
	intact = intact[:usedBytes(t, cfg.Path)] // bbolt makes files much longer

	reported := 0
	for range 150 {
		corrupt := bytes.Clone(intact)
		offset := rng.IntN(len(corrupt))
		for i := range 1 + rng.IntN(4) {
			corrupt[(offset+i)%len(corrupt)] ^= byte(1 + rng.IntN(255))
		}
		cfg.Path = filepath.Join(t.TempDir(), "data.db")
		if err := os.WriteFile(cfg.Path, corrupt, 0o600); err != nil {
			t.Fatal(err)
		}
		if reportsCorruption(t, cfg, w, offset) {
			reported++
		}
	}

	if reported == 0 {
		t.Error("no corruption was ever found")
	}
	t.Logf("%d of 150 were told of, the rest were in free pages or in what is still right", reported)
}

// dropFreelist removes the list of free pages from a data file, as a checkpoint does on a nearly full disk.
func dropFreelist(t *testing.T, path string) {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{NoFreelistSync: true})
	if err == nil {
		err = errors.Join(db.Update(func(*bbolt.Tx) error { return nil }), db.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
}

// reportsCorruption reads everything in a corrupt store, and returns whether the store reported the corruption. If a meta
// page is corrupt, the store falls back to the previous checkpoint, and there is nothing to compare with.
func reportsCorruption(t *testing.T, cfg Config, w *randomWriter, offset int) bool {
	t.Helper()
	cfg.Budget = NewMemoryBudget(BudgetConfig{OpenVerifyBytes: -1}) // or Open would find it all
	s, err := Open(cfg)
	if err != nil {
		return true
	}
	defer s.Close()
	if s.AppliedIndex() != w.model.index {
		if offset >= 2*os.Getpagesize() {
			t.Errorf("corruption at %d took the store to entry %d", offset, s.AppliedIndex())
		}
		return true
	}

	r, err := s.Check(context.Background())
	reported := err != nil || len(r.Faults) > 0
	for key := range w.model.keys {
		want, exists := w.model.versionAt(key, latestRevision)
		got, ok, err := s.Get(t.Context(), []byte(key), 0)
		if err != nil {
			return true
		}
		if ok != exists || (ok && !sameVersion(got, want)) {
			// If the corruption has removed the key from its page, Get cannot find the record. Only Check, which reads everything,
			// reports this.
			if !reported {
				t.Errorf("corruption at %d: Get(%x) = %+v, %v, and Check finds nothing", offset, key, got, ok)
			}
			if ok {
				t.Errorf("corruption at %d: Get(%x) = %+v, want %+v", offset, key, got, want)
			}
		}
	}
	return reported
}

// TestFlippedRecord flips each bit of one live record. Reads must fail, and Check must report the record.
func TestFlippedRecord(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	key, value := []byte("key"), []byte("value")
	b := s.Begin(1, 1)
	if _, _, err := b.Put(7, key, value, 0); err != nil {
		t.Fatal(err)
	}
	b.Commit(7)

	intact := checkpointedFile(t, s)
	intact = intact[:usedBytes(t, cfg.Path)]
	encoded := record{modRevision: 7, createRevision: 7, versionNumber: 1, value: value}.encode(nil, key)
	offset := bytes.LastIndex(intact, encoded)
	if offset < 0 {
		t.Fatal("the record is not in the file")
	}

	for bit := range 8 * len(encoded) {
		corrupt := bytes.Clone(intact)
		corrupt[offset+bit/8] ^= 1 << (bit % 8)
		cfg.Path = filepath.Join(t.TempDir(), "data.db")
		if err := os.WriteFile(cfg.Path, corrupt, 0o600); err != nil {
			t.Fatal(err)
		}

		s := mustOpenUnverified(t, cfg)
		if r, err := s.Check(context.Background()); err != nil || len(r.Faults) == 0 {
			t.Errorf("bit %d: Check found %v, %v", bit, r.Faults, err)
		}
		if _, _, err := s.Get(t.Context(), key, 0); !errors.Is(err, ErrFailed) || !errors.Is(err, ErrCorrupt) {
			t.Errorf("bit %d: Get: %v", bit, err)
		}
		s.Close()
	}
}

// TestCorruptStateKeys corrupts the keys of the records that are read when a store opens. A record that cannot be found
// must not count as one that was never written.
func TestCorruptStateKeys(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	b := s.Begin(1, 1)
	b.SetSlots(slot.Set{}, 0)
	b.Commit(1)
	s.SetConfiguration(2, 1, []byte("configuration"))
	testCorruptKeys(t, cfg, checkpointedFile(t, s), formatKey, stateKey, slotsKey, configurationKey)
	s = mustOpen(t, cfg)
	if err := s.UpgradeFormat(context.Background(), NewestFormat); err != nil {
		t.Fatal(err)
	}
	testCorruptKeys(t, cfg, checkpointedFile(t, s), formatKey, stateKey)
}

func testCorruptKeys(t *testing.T, cfg Config, intact []byte, names ...[]byte) {
	t.Helper()
	for _, name := range names {
		for _, renamed := range []bool{false, true} {
			cfg.Path = filepath.Join(t.TempDir(), "data.db")
			if err := os.WriteFile(cfg.Path, intact, 0o600); err != nil {
				t.Fatal(err)
			}
			mustUpdate(t, cfg.Path, func(tx *bbolt.Tx) error {
				meta := tx.Bucket(metaBucket)
				other := bytes.Clone(name)
				other[len(name)/2] ^= 0x10
				value := bytes.Clone(meta.Get(name))
				if value == nil {
					t.Fatalf("there is no %q", name)
				}
				if err := meta.Delete(name); err != nil || !renamed {
					return err
				}
				return meta.Put(other, value)
			})

			s, err := Open(cfg)
			if err == nil {
				s.Close()
			}
			never := !renamed && (string(name) == string(slotsKey) || string(name) == string(configurationKey))
			if ok := errors.Is(err, ErrCorrupt) || errors.Is(err, ErrNotDataFile); ok == never {
				t.Errorf("%q, renamed %v: %v", name, renamed, err)
			}
		}
	}
}

// TestMissingStateRecord: a file that an early version has created and not written to is valid and empty. If it has any
// content, it is corrupt.
func TestMissingStateRecord(t *testing.T) {
	for _, written := range []bool{false, true} {
		cfg := testConfig(t.TempDir())
		s := mustOpen(t, cfg)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		mustUpdate(t, cfg.Path, func(tx *bbolt.Tx) error {
			if written {
				if err := tx.Bucket(curBucket).Put([]byte("k"), []byte("v")); err != nil {
					return err
				}
			}
			return tx.Bucket(metaBucket).Delete(stateKey)
		})

		s, err := Open(cfg)
		if err == nil {
			s.Close()
		}
		if rejected := errors.Is(err, ErrCorrupt); rejected != written || (!written && err != nil) {
			t.Errorf("written %v: %v", written, err)
		}
	}
}

// mustUpdate changes a file that is not open.
func mustUpdate(t *testing.T, path string, change func(*bbolt.Tx) error) {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := db.Update(change); err != nil {
		t.Fatal(err)
	}
}

// TestTruncatedFile truncates a file to many lengths. Open must return a clear error for each.
func TestTruncatedFile(t *testing.T) {
	seed := seeded.Seed(t)
	cfg, _ := createFilled(t, seed)
	intact, err := os.ReadFile(cfg.Path)
	if err != nil {
		t.Fatal(err)
	}

	end := usedBytes(t, cfg.Path)
	rng := rand.New(rand.NewPCG(seed, 8))
	sizes := []int64{0, 1, 16, 4095, 4096, 8192, 16384, end - 4096, end - 1}
	for range 20 {
		sizes = append(sizes, rng.Int64N(end))
	}

	for _, size := range sizes {
		cfg.Path = filepath.Join(t.TempDir(), "data.db")
		if err := os.WriteFile(cfg.Path, intact[:size], 0o600); err != nil {
			t.Fatal(err)
		}
		s, err := Open(cfg)
		if err == nil {
			s.Close()
		}
		if !errors.Is(err, ErrCorrupt) && !errors.Is(err, ErrNotDataFile) {
			t.Errorf("cut to %d bytes: %v", size, err)
		}
	}
}

// usedBytes returns the size of the file up to the last page in use.
func usedBytes(t testing.TB, path string) int64 {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	tx, err := db.Begin(false)
	if err != nil {
		t.Fatal(err)
	}
	defer tx.Rollback()
	return tx.Size()
}

// TestTruncatedWhileOpen truncates a file while the store has mapped it. Reads must return an error and not crash.
func TestTruncatedWhileOpen(t *testing.T) {
	cfg, w := createFilled(t, seeded.Seed(t))
	var failures []error
	cfg.OnFailure = func(err error) { failures = append(failures, err) }
	s := mustOpen(t, cfg)
	defer s.Close()
	if err := os.Truncate(cfg.Path, 2*4096); err != nil {
		t.Fatal(err)
	}

	for key := range w.model.keys {
		if _, _, err := s.Get(t.Context(), []byte(key), 0); !errors.Is(err, ErrFailed) {
			t.Fatalf("Get of what is gone: %v", err)
		}
	}
	if _, err := s.Range(context.Background(), RangeOptions{}); !errors.Is(err, ErrFailed) {
		t.Errorf("Range of what is gone: %v", err)
	}
	if len(failures) != 1 {
		t.Errorf("OnFailure was called %d times", len(failures))
	}
}

func TestOpenRejectsInvalidFiles(t *testing.T) {
	bolt := func(fill func(tx *bbolt.Tx) error) func(path string) error {
		return func(path string) error {
			db, err := bbolt.Open(path, 0o600, nil)
			if err != nil {
				return err
			}
			return errors.Join(db.Update(fill), db.Close())
		}
	}
	content := func(data string) func(path string) error {
		return func(path string) error { return os.WriteFile(path, []byte(data), 0o600) }
	}

	cases := map[string]struct {
		make func(path string) error
		want error
	}{
		"empty":         {content(""), ErrCorrupt},
		"text":          {content(strings.Repeat("hello, world\n", 10_000)), ErrNotDataFile},
		"short text":    {content("hello"), ErrNotDataFile},
		"another bbolt": {bolt(func(tx *bbolt.Tx) error { _, err := tx.CreateBucket([]byte("logs")); return err }), ErrNotDataFile},
		"directory":     {func(path string) error { return os.Mkdir(path, 0o700) }, ErrNotDataFile},
		"newer": {bolt(func(tx *bbolt.Tx) error {
			if err := initFile(tx); err != nil {
				return err
			}
			format := binary.BigEndian.AppendUint32([]byte(formatMagic), NewestFormat+1)
			return tx.Bucket(metaBucket).Put(formatKey, appendChecksum(formatKey, format))
		}), ErrNewerFormat},
		"older": {bolt(func(tx *bbolt.Tx) error {
			if err := initFile(tx); err != nil {
				return err
			}
			format := binary.BigEndian.AppendUint32([]byte(formatMagic), oldestFormat-1)
			return tx.Bucket(metaBucket).Put(formatKey, appendChecksum(formatKey, format))
		}), ErrOlderFormat},
		"missing bucket": {bolt(func(tx *bbolt.Tx) error {
			return errors.Join(initFile(tx), tx.DeleteBucket([]byte("lease")))
		}), ErrCorrupt},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			cfg := testConfig(t.TempDir())
			if err := c.make(cfg.Path); err != nil {
				t.Fatal(err)
			}
			s, err := Open(cfg)
			if err == nil {
				s.Close()
			}
			if !errors.Is(err, c.want) {
				t.Errorf("Open: %v, want %v", err, c.want)
			}

			// The first call must have released the lock, so the second one returns the same error.
			s, err = Open(cfg)
			if err == nil {
				s.Close()
			}
			if !errors.Is(err, c.want) {
				t.Errorf("Open again: %v, want %v", err, c.want)
			}
		})
	}
}

func TestOpenWhileInUse(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	// The second Open must not delete the unfinished file of the first store.
	i, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	defer i.Abort()
	if _, err := Open(cfg); !errors.Is(err, ErrInUse) {
		t.Errorf("second Open: %v", err)
	}
	if _, err := os.Stat(i.path); err != nil {
		t.Error(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	mustOpen(t, cfg).Close()
}
