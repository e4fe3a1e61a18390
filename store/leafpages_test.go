package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"testing"
	"unsafe"
)

// openLeafPrefetcher returns a prefetcher and a reader for a file with numbered keys, whose first memory map was too small.
func openLeafPrefetcher(t *testing.T, keys int, bboltVersion string) (*leafPrefetcher, *fileReader) {
	t.Helper()
	cfg := testConfig(t.TempDir())
	cfg.MmapBytes, cfg.bboltVersion = 64<<10, bboltVersion
	s := mustOpen(t, cfg)
	t.Cleanup(func() { s.Close() })
	writeNumberedKeys(t, s, 0, keys, 400, func() {})
	mustCheckpoint(t, s)
	f := s.view.Load().file
	r, err := f.acquireReader()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.releaseReader(r) })
	return newLeafPrefetcher(f, r.curCursor.Bucket()), r
}

// TestLeafPrefetcherFindsPages: the prefetcher chooses the page from which bbolt reads a key, or on which it would insert it.
func TestLeafPrefetcherFindsPages(t *testing.T) {
	for _, keys := range []int{keysPerEntry, 100 * keysPerEntry} {
		t.Run(fmt.Sprint(keys), func(t *testing.T) {
			p, r := openLeafPrefetcher(t, keys, "")
			for n := range keys {
				key := numberedKey(n)
				stored, _ := r.curCursor.Seek(key)
				if !bytes.Equal(stored, key) {
					t.Fatalf("found key %q, want %q", stored, key)
				}

				want := uint64(uintptr(unsafe.Pointer(&stored[0]))-uintptr(unsafe.Pointer(&p.data[0]))) / p.pageSize
				p.add(key)
				p.add(append(key, 0))
				if !slices.Equal(p.pages, []uint64{want}) {
					t.Fatalf("key %q: queued pages %v, want %d", key, p.pages, want)
				}
				p.flush()
			}
		})
	}
}

// TestLeafPrefetcherWithoutTree: nothing is prefetched from an empty file, or with an untested version of bbolt.
func TestLeafPrefetcherWithoutTree(t *testing.T) {
	for version, keys := range map[string]int{"": 0, "untested": keysPerEntry} {
		p, _ := openLeafPrefetcher(t, keys, version)
		p.add(numberedKey(1))
		if len(p.pages) > 0 {
			t.Errorf("bbolt %q, %d keys: queued pages %v, want none", version, keys, p.pages)
		}
		p.flush()
	}
}

// TestLeafPrefetcherOnCorruptPage: a reference beyond the end of the file is reported as corruption.
func TestLeafPrefetcherOnCorruptPage(t *testing.T) {
	p, _ := openLeafPrefetcher(t, keysPerEntry, "")
	p.data = bytes.Clone(p.data)
	binary.NativeEndian.PutUint64(p.data[p.root*p.pageSize+boltHeaderSize+8:], 1<<30)
	err := catchFaults(func() error {
		p.add(nil)
		p.flush()
		return nil
	})
	if !errors.Is(err, ErrCorrupt) {
		t.Errorf("got %v, want ErrCorrupt", err)
	}
}

// TestSiblingLeaves: a scan that prefetches again at each returned key requests every leaf page once, in few steps.
func TestSiblingLeaves(t *testing.T) {
	const keys = 6000
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	writeNumberedKeys(t, s, 0, keys, 500, func() {})
	mustCheckpoint(t, s)

	f := s.view.Load().file
	r, err := s.acquireReader(t.Context(), f)
	if err != nil {
		t.Fatal(err)
	}
	defer s.releaseReader(f, r)

	byKey := newLeafPrefetcher(f, r.curCursor.Bucket())
	for key, _ := r.curCursor.First(); key != nil; key, _ = r.curCursor.Next() {
		byKey.add(key)
	}

	bySiblings := newLeafPrefetcher(f, r.curCursor.Bucket())
	steps := 1
	for end := bySiblings.addSiblings(nil); end != nil; end = bySiblings.addSiblings(end) {
		steps++
	}
	if !slices.Equal(bySiblings.pages, byKey.pages) {
		t.Errorf("got pages %v, want %v", bySiblings.pages, byKey.pages)
	}
	if steps > len(byKey.pages)/20 {
		t.Errorf("got %d steps for %d pages, want at least 20 pages each", steps, len(byKey.pages))
	}
}
