package store

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
)

// TestFlippedBlock flips each bit of a block of history, of a block of changes, and of their keys in bbolt. Check must name
// the block, and reads of its content must fail.
func TestFlippedBlock(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.Logger = slog.New(slog.DiscardHandler) // hundreds of failures
	s := mustOpen(t, cfg)
	h := &keyHistory{key: []byte("name"), model: newModel()}
	for range 4 {
		h.put(t, s, 5)
	}
	intact := checkpointedFile(t, s)
	intact = intact[:usedBytes(t, cfg.Path)]

	for _, bucket := range []string{"hist", "chg"} {
		k, v := firstBlock(t, cfg.Path, bucket)
		inPage := append(bytes.Clone(k), v...) // bbolt stores them side by side
		offset := bytes.LastIndex(intact, inPage)
		if offset < 0 {
			t.Fatalf("the block of %s is not in the file", bucket)
		}

		for bit := range 8 * len(inPage) {
			corrupt := bytes.Clone(intact)
			corrupt[offset+bit/8] ^= 1 << (bit % 8)
			cfg.Path = filepath.Join(t.TempDir(), "data.db")
			if err := os.WriteFile(cfg.Path, corrupt, 0o600); err != nil {
				t.Fatal(err)
			}
			checkFlippedBlock(t, cfg, bucket, bit, bit/8 < len(k))
		}
	}
}

// firstBlock returns the first block of a bucket's first segment.
func firstBlock(t *testing.T, path, bucket string) (k, v []byte) {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	err = db.View(func(tx *bbolt.Tx) error {
		parent := tx.Bucket([]byte(bucket))
		name, _ := parent.Cursor().First()
		k, v = parent.Bucket(name).Cursor().First()
		k, v = bytes.Clone(k), bytes.Clone(v)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return k, v
}

func checkFlippedBlock(t *testing.T, cfg Config, bucket string, bit int, inKey bool) {
	t.Helper()
	s := mustOpenUnverified(t, cfg)
	defer s.Close()
	r, err := s.Check(context.Background())
	faults := strings.Join(r.Faults, "\n")
	named := strings.Contains(faults, bucket+"/0: ") && (inKey || strings.Contains(faults, `key "name"`))
	if err != nil || !named {
		t.Errorf("bit %d of the block of %s: Check found %q, %v", bit, bucket, faults, err)
	}

	if bucket == "chg" {
		return
	}
	for _, rev := range []uint64{1, 2, 3} {
		_, ok, err := s.Get(t.Context(), []byte("name"), rev)
		if !errors.Is(err, ErrFailed) || !errors.Is(err, ErrCorrupt) {
			t.Errorf("bit %d of the block of %s: Get at %d: %v, %v", bit, bucket, rev, ok, err)
		}
	}
}

// Blocks with a correct checksum but invalid content are rejected.
func TestBadBlocks(t *testing.T) {
	histKey := appendHistKey(nil, []byte("key"), 7)
	for name, data := range map[string]string{
		"empty":           "\x01",
		"format":          "\x03\x00\x00",
		"too much apart":  "\x02\x00\x01\x00\x00\x80\x80\x80\x80\x80\x01\x00",
		"newer than next": "\x01\x01\x00\x02\x00\x00\x00",
		"not the oldest":  "\x01\x02\x00\x01\x00",
		"created later":   "\x01\x00\x01\x08\x00\x00",
		"short value":     "\x01\x00\x01\x00\x00\x05abc",
		"no length":       "\x01\x00\x01\x00\x00",
		"endless number":  "\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
		"revision wraps":  "\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x00\x00\x00",
	} {
		b, err := openHistBlock(0, histKey, appendChecksum(histKey, []byte(data)))
		for ok := err == nil; ok; {
			_, ok, err = b.next()
		}
		if !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), `"key"`) {
			t.Errorf("history, %s: %v", name, err)
		}
	}

	first := change{rev: 7, key: []byte("key")}.appendBlockKey(nil)
	for name, data := range map[string]string{
		"empty":             "\x01",
		"format":            "\x02\x00\x00\x00",
		"first has a key":   "\x01\x00\x04k\x00",
		"first is above":    "\x01\x01\x00\x00",
		"unknown kind":      "\x01\x00\x03\x00",
		"supersedes 0":      "\x01\x00\x00\x07",
		"supersedes beyond": "\x01\x00\x00\x08",
		"no order":          "\x01\x00\x00\x00\x00\x04a\x00",
		"twice":             "\x01\x00\x00\x00\x00\x0ckey\x00",
		"no key":            "\x01\x00\x00\x00\x01\x00\x00",
		"short key":         "\x01\x00\x00\x00\x01\x10k",
	} {
		b, err := openChangeBlock(first, appendChecksum(first, []byte(data)))
		for ok := err == nil; ok; {
			_, ok, err = b.next()
		}
		if !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), `"key"`) {
			t.Errorf("changes, %s: %v", name, err)
		}
	}
}

// TestOverlappingBlocks: overlapping blocks are detected, although their checksums are correct.
func TestOverlappingBlocks(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	h := &keyHistory{key: []byte("name"), model: newModel()}
	for range 4 {
		h.put(t, s, 5)
	}
	mustCheckpoint(t, s)

	err := s.view.Load().file.db.Update(func(tx *bbolt.Tx) error {
		b := tx.Bucket(histBucket).Bucket(segmentName(0))
		k := appendHistKey(nil, h.key, 2)
		block := encodeHistBlock(nil, k, []record{{modRevision: 2, createRevision: 1, versionNumber: 2}})
		if err := b.Put(k, block); err != nil {
			return err
		}
		b = tx.Bucket(chgBucket).Bucket(segmentName(0))
		c := change{rev: 2, key: h.key, prevRevision: 1}
		k = c.appendBlockKey(nil)
		return b.Put(k, appendChecksum(k, c.appendFirstEntry([]byte{blockFormat})))
	})
	if err != nil {
		t.Fatal(err)
	}

	r, err := s.Check(context.Background())
	faults := strings.Join(r.Faults, "\n")
	if err != nil || !strings.Contains(faults, "hist/0: history of key") || !strings.Contains(faults, "chg/0: changes from key") {
		t.Errorf("Check found %q, %v", faults, err)
	}
	s.Close()
}
