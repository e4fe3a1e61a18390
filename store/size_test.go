package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// keysPerEntry is the number of keys that writeNumberedKeys writes in each entry.
const keysPerEntry = 100

// numberedKey returns the n-th key. The keys are spread over the key space.
func numberedKey(n int) []byte {
	return fmt.Appendf(nil, "%08x/%d", uint32(n)*0x9E3779B1, n)
}

// numberedValue returns the value of the n-th key.
func numberedValue(n, size int) []byte {
	value := make([]byte, size)
	for i := 0; i+8 <= size; i += 8 {
		binary.BigEndian.PutUint64(value[i:], uint64(n))
	}
	return value
}

// writeNumberedKeys writes keys from the first-th on, as fast as the budget allows, and calls afterEntry after every
// entry.
func writeNumberedKeys(t testing.TB, s *Store, first, keys, valueBytes int, afterEntry func()) {
	t.Helper()
	for n := first; n < first+keys; n += keysPerEntry {
		awaitAdmission(s.config.Budget)
		index, rev := s.AppliedIndex()+1, s.Revision()
		b := s.Begin(index, 1)
		for i := range keysPerEntry {
			rev++
			if _, _, err := b.Put(rev, numberedKey(n+i), numberedValue(n+i, valueBytes), 0); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(rev)
		afterEntry()
	}
}

// awaitAdmission waits until the budget admits an entry, as proposers do.
func awaitAdmission(b *MemoryBudget) {
	for {
		after, freed := b.WriteDelay()
		if after == 0 {
			return
		}
		select {
		case <-freed:
		case <-time.After(after):
		}
	}
}

// TestScatteredKeysCountAsPages: small keys that lie far apart use little memory in a memtable, but a page each in the
// checkpoint. While a checkpoint has to wait, the memtable stops growing when these pages reach the limit of the
// budget.
func TestScatteredKeysCountAsPages(t *testing.T) {
	const nodeBytes = 1 << 20
	cfg := testConfig(t.TempDir())
	cfg.Budget = NewMemoryBudget(BudgetConfig{NodeBytes: nodeBytes})
	s := mustOpen(t, cfg)
	defer s.Close()
	writeNumberedKeys(t, s, 0, 4*keysPerEntry, 8<<10, func() {}) // so that the file has enough pages
	mustCheckpoint(t, s)

	<-cfg.Budget.checkpointToken
	maxKeys := int(nodeBytes / s.view.Load().file.pageSize)
	for written := 0; !cfg.Budget.exceeded(); written += keysPerEntry {
		if written > maxKeys {
			t.Fatalf("%d keys are in the memtable, and more are let in", written)
		}
		writeNumberedKeys(t, s, 4*keysPerEntry+written, keysPerEntry, 1, func() {})
	}
	if used := cfg.Budget.UsedBytes(); used > nodeBytes {
		t.Fatalf("%d bytes in memory: the test is not of the pages", used)
	}

	waited := make(chan error, 1)
	go func() { waited <- cfg.Budget.WaitForMemory(t.Context()) }()
	cfg.Budget.checkpointToken <- struct{}{} // a checkpoint was requested, and can begin now
	if err := <-waited; err != nil {
		t.Fatal(err)
	}
}

// TestLargeValuesCountAsPages: in older formats, a page has several large values, and a checkpoint holds all of them in
// memory when one has changed. So the budget admits less data.
func TestLargeValuesCountAsPages(t *testing.T) {
	const nodeBytes, value = 32 << 20, 8 << 10
	cfg := testConfig(t.TempDir())
	cfg.Budget = NewMemoryBudget(BudgetConfig{NodeBytes: nodeBytes})
	s := mustOpen(t, cfg)
	defer s.Close()
	writeNumberedKeys(t, s, 0, 80*keysPerEntry, value, func() {})
	mustCheckpoint(t, s)
	<-cfg.Budget.checkpointToken
	for written := 0; !cfg.Budget.exceeded(); written += keysPerEntry {
		if written*value > nodeBytes/2 {
			t.Fatalf("%d bytes of large values are in the memtable, and more are let in", written*value)
		}
		writeNumberedKeys(t, s, written, keysPerEntry, value, func() {})
	}
	cfg.Budget.checkpointToken <- struct{}{}
}

// TestRewriteStopsForCheckpoint: if memory becomes scarce, a rewrite stops for the checkpoint, for which the whole node
// waits.
func TestRewriteStopsForCheckpoint(t *testing.T) {
	for _, c := range []struct{ wanted, pressed bool }{{true, true}, {true, false}, {false, true}} {
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			cfg := testConfig(dir)
			cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
			cfg.Budget = NewMemoryBudget(BudgetConfig{})
			var s *Store
			attempts := 0
			cfg.onStep = func(name string) {
				if name != "rewrite:created" {
					return
				}
				attempts++
				if attempts == 1 {
					s.checkpoint.requested.Store(c.wanted)
					if c.pressed {
						s.budgetUsage.dirtyPageBytes.Store(cfg.Budget.pressureThreshold() + 1)
						s.reportCheckpointMemory()
					}
					return
				}
				time.Sleep(time.Millisecond) // until mustCheckpoint has returned, it would stop the rewrite too
			}

			s = mustOpen(t, cfg)
			defer s.Close()
			<-cfg.Budget.rewriteToken
			for range 3 { // overwrite the keys, so that the file has free pages and a rewrite is due
				writeNumberedKeys(t, s, 0, 10*keysPerEntry, 8<<10, func() {}) // more than fits into one transaction of a rewrite
				mustCheckpoint(t, s)
			}
			synctest.Wait()

			before := s.view.Load().file
			cfg.Budget.rewriteToken <- struct{}{}
			synctest.Wait()
			if attempts != 1 {
				t.Fatalf("%d attempts, want 1", attempts)
			}
			if gaveWay := s.view.Load().file == before; gaveWay != (c.wanted && c.pressed) {
				t.Errorf("%+v: the rewrite gave way: %v", c, gaveWay)
			}

			// The store tries the rewrite again after later checkpoints. If another checkpoint stops it once more, the next
			// attempt comes later.
			for rounds := 0; s.view.Load().file == before && rounds < 10; rounds++ {
				writeNumberedKeys(t, s, 0, keysPerEntry, 8<<10, func() {})
				mustCheckpoint(t, s)
				time.Sleep(time.Second)
			}
			if s.view.Load().file == before {
				t.Errorf("%+v: the file is never rewritten", c)
			}
		})
	}
}

// TestStoppedRewritesAreLogged: if a store is always too busy to shrink its file, the log says so.
func TestStoppedRewritesAreLogged(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var s *Store
		var log bytes.Buffer
		cfg := testConfig(dir)
		cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
		cfg.Budget = NewMemoryBudget(BudgetConfig{})
		attempts := 0
		cfg.onStep = func(name string) {
			if name == "rewrite:created" {
				attempts++
				s.checkpoint.requested.Store(true)
				s.budgetUsage.dirtyPageBytes.Store(cfg.Budget.pressureThreshold() + 1)
				s.reportCheckpointMemory()
			}
		}
		s = mustOpen(t, cfg)
		defer s.Close()

		for rounds := 0; attempts < 4 && rounds < 50; rounds++ {
			if log.Len() > 0 {
				t.Fatalf("after %d attempts: %s", attempts, &log)
			}
			writeNumberedKeys(t, s, 0, 10*keysPerEntry, 8<<10, func() {}) // more than fits into one transaction of a rewrite
			mustCheckpoint(t, s)
			synctest.Wait()
		}
		if !strings.Contains(log.String(), "prevents shrinking it") {
			t.Errorf("after %d attempts, the log has %q", attempts, &log)
		}
	})
}

// TestLeftoverOfARewrite: if an unfinished copy could not be removed, the next rewrite does not use its content.
func TestLeftoverOfARewrite(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	defer s.Close()
	writeNumberedKeys(t, s, 0, 4*keysPerEntry, 100, func() {})
	mustCheckpoint(t, s)
	leftover, err := os.ReadFile(cfg.Path)
	if err != nil {
		t.Fatal(err)
	}

	b := s.Begin(s.AppliedIndex()+1, 1)
	rev := s.Revision()
	for n := range 2 * keysPerEntry {
		rev++
		if _, _, err := b.Delete(rev, numberedKey(n)); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(rev)
	mustCheckpoint(t, s)

	if err := os.WriteFile(cfg.Path+rewriteSuffix, leftover, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := s.rewriteFile(); err != nil {
		t.Fatal(err)
	}
	mustBeIntact(t, s)
}

// TestDataLargerThanMemoryBudget writes far more data than the budget allows in memory, and reads all of it.
func TestDataLargerThanMemoryBudget(t *testing.T) {
	const keys, valueBytes = 20_000, 400
	const memtableBytes, nodeBytes = 256 << 10, 1 << 20
	seed := seeded.Seed(t)
	cfg := testConfig(t.TempDir())
	cfg.Budget = NewMemoryBudget(BudgetConfig{MemtableBytes: memtableBytes, NodeBytes: nodeBytes})
	s := mustOpen(t, cfg)

	peak := int64(0)
	writeNumberedKeys(t, s, 0, keys, valueBytes, func() { peak = max(peak, cfg.Budget.UsedBytes()) })
	// An entry that was admitted just below the limit may exceed it.
	if entry := int64(keysPerEntry * (valueBytes + 1000)); peak > nodeBytes+entry {
		t.Errorf("%d bytes were in memory, the bound is %d", peak, nodeBytes)
	}
	if size := s.Stats().Bytes; size < 5*nodeBytes {
		t.Fatalf("%d bytes do not test a bound of %d", size, nodeBytes)
	}

	mustCheckpoint(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = mustOpen(t, cfg)
	defer s.Close()

	rng := rand.New(rand.NewPCG(seed, 1))
	for range 2000 {
		n := rng.IntN(keys)
		v, ok, err := s.Get(t.Context(), numberedKey(n), 0)
		if err != nil || !ok || !bytes.Equal(v.Value, numberedValue(n, valueBytes)) {
			t.Fatalf("Get(%s) = %+v, %v, %v", numberedKey(n), v, ok, err)
		}
	}

	count := 0
	for o, more := (RangeOptions{CountOnly: true}), true; more; {
		p, err := s.Range(context.Background(), o)
		if err != nil {
			t.Fatal(err)
		}
		count = count + p.Count
		more = p.More
		o.Start = p.Next
		o.Revision = p.Revision
	}
	if count != keys {
		t.Errorf("Range counted %d keys, want %d", count, keys)
	}
	mustBeIntact(t, s)
}

// TestOpenReadsNoData opens a file in which all pages with keys, history and changes are corrupt. Open must not read them,
// because there may be very many.
func TestOpenReadsNoData(t *testing.T) {
	const keys, valueBytes = 10_000, 200
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	for range 2 { // the second round creates history
		writeNumberedKeys(t, s, 0, keys, valueBytes, func() {})
		mustCheckpoint(t, s)
	}
	want := s.State()
	stats := s.Stats()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	data := dataPages(t, cfg.Path)
	f, err := os.OpenFile(cfg.Path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	page := os.Getpagesize()
	corruptBytes := 0
	for id, isData := range data {
		if isData {
			corruptBytes += page
			if _, err := f.WriteAt(bytes.Repeat([]byte{0xFF}, page), int64(id*page)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if corruptBytes < 2*keys*valueBytes {
		t.Fatalf("only %d bytes have been spoilt", corruptBytes)
	}

	s = mustOpenUnverified(t, cfg)
	defer s.Close()
	if got := s.State(); got.AppliedIndex != want.AppliedIndex || got.Revision != want.Revision {
		t.Errorf("opened at %+v, want %+v", got, want)
	}
	if got := s.Stats(); got.Keys != stats.Keys || got.Bytes != stats.Bytes {
		t.Errorf("opened with %+v, want %+v", got, stats)
	}
	if _, _, err := s.Get(t.Context(), numberedKey(0), 0); !errors.Is(err, ErrCorrupt) {
		t.Errorf("Get from spoilt pages: %v", err)
	}
}

// dataPages returns for each page of a file whether it has data that grows with the number of keys.
func dataPages(t *testing.T, path string) []bool {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	f, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	m, err := readMeta(f)
	if err != nil {
		t.Fatal(err)
	}

	w := &pageWalker{source: f, meta: m, seen: make([]bool, m.pageCount)}
	err = db.View(func(tx *bbolt.Tx) error {
		for _, name := range [][]byte{curBucket, histBucket, chgBucket} {
			if err := w.checkTree(context.Background(), uint64(tx.Bucket(name).Root())); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return w.seen
}
