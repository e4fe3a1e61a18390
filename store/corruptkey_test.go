package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"testing"
)

// fileWithPuts puts the keys in order, at revisions from 1 on, and returns the data file.
func fileWithPuts(t *testing.T, keys [][]byte, valueBytes int) []byte {
	t.Helper()
	s := mustOpen(t, testConfig(t.TempDir()))
	b := s.Begin(1, 1)
	for i, key := range keys {
		if _, _, err := b.Put(uint64(i+1), key, make([]byte, valueBytes), 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(uint64(len(keys)))

	data := checkpointedFile(t, s)
	return data[:usedBytes(t, s.config.Path)]
}

// readWithCorruption overwrites each occurrence of original in a data file in turn. read must succeed or return ErrCorrupt.
func readWithCorruption(t *testing.T, data, original, replacement []byte, read func(*Store) error) {
	t.Helper()
	cfg := testConfig(t.TempDir())
	for offset := range data {
		if !bytes.HasPrefix(data[offset:], original) {
			continue
		}
		corrupt := bytes.Clone(data)
		copy(corrupt[offset:], replacement)
		if err := os.WriteFile(cfg.Path, corrupt, 0o600); err != nil {
			t.Fatal(err)
		}

		s := mustOpenUnverified(t, cfg)
		err := read(s)
		s.Close()
		if err != nil && !errors.Is(err, ErrCorrupt) {
			t.Fatalf("with %q at offset %d: %v", replacement, offset, err)
		}
	}
}

// TestCorruptKey: a corrupt key in a leaf or branch page never makes a version look absent.
func TestCorruptKey(t *testing.T) {
	const count = 6
	var keys [][]byte
	for i := range 2 * count {
		keys = append(keys, fmt.Appendf(nil, "key-%d", i%count))
	}
	data := fileWithPuts(t, keys, 1500)

	type lookup func(s *Store, key []byte) (found bool, err error)
	get := func(rev uint64) lookup {
		return func(s *Store, key []byte) (bool, error) {
			_, found, err := s.Get(t.Context(), key, rev)
			return found, err
		}
	}
	scan := func(rev uint64, reverse bool) lookup {
		return func(s *Store, key []byte) (bool, error) {
			page, err := s.Range(t.Context(), RangeOptions{Start: key, End: append(bytes.Clone(key), 0), Revision: rev, Reverse: reverse})
			return page.Count == 1, err
		}
	}

	lookups := map[string]lookup{
		"get":               get(0),
		"old get":           get(count),
		"range":             scan(0, false),
		"old range":         scan(count, false),
		"reverse range":     scan(0, true),
		"old reverse range": scan(count, true),
		"write condition": func(s *Store, key []byte) (bool, error) {
			b := s.Begin(s.AppliedIndex()+1, 1)
			defer b.Commit(0)
			_, found, err := b.GetMeta(key)
			return found, err
		},
	}

	for name, find := range lookups {
		t.Run(name, func(t *testing.T) {
			for _, first := range []int{0, 2, count - 1} { // key 2 begins a page
				findAll := func(s *Store) error {
					for _, key := range keys[first : first+count] {
						found, err := find(s, key)
						if err != nil {
							return err
						}
						if !found {
							return fmt.Errorf("key %q is reported as absent", key)
						}
					}
					return nil
				}
				readWithCorruption(t, data, keys[first], []byte("j"), findAll)
				readWithCorruption(t, data, keys[first], []byte("o"), findAll)
			}
		})
	}
}

// TestCorruptChangeKey: a corrupt revision in a branch page of `chg` never makes a watch skip changes.
func TestCorruptChangeKey(t *testing.T) {
	var keys [][]byte
	for i := range 24 {
		keys = append(keys, fmt.Appendf(nil, "%01000d", i))
	}
	data := fileWithPuts(t, keys, 0)

	for i, key := range keys {
		blockKey := append(binary.BigEndian.AppendUint64(nil, uint64(i+1)), key...)
		readWithCorruption(t, data, blockKey, make([]byte, 8), func(s *Store) error {
			page, err := s.Changes(t.Context(), ChangesOptions{Select: func([]byte, bool) (bool, bool) { return true, false }})
			if err == nil && len(page.Changes) != len(keys) {
				return fmt.Errorf("got %d changes, want %d", len(page.Changes), len(keys))
			}
			return err
		})
	}
}

// TestCheckpointOverCorruptKey: a corrupt key never makes a checkpoint lose the write of another key.
func TestCheckpointOverCorruptKey(t *testing.T) {
	var keys [][]byte
	for i := range 6 {
		keys = append(keys, fmt.Appendf(nil, "key-%d0", i))
	}
	data := fileWithPuts(t, keys, 1500)

	overwrite := func(s *Store) error {
		const rev = 1 << segmentBits
		b := s.Begin(2, 1)
		_, _, err := b.Put(rev, keys[3], []byte("new"), 0)
		b.Commit(rev)
		if err := errors.Join(err, s.Checkpoint(t.Context())); err != nil {
			return err
		}

		v, _, err := s.Get(t.Context(), keys[3], 0)
		if err == nil && v.ModRevision != rev {
			return fmt.Errorf("got revision %d, want %d", v.ModRevision, rev)
		}
		return err
	}

	// Key 2 begins the page of key 3. Each replacement flips one bit.
	for _, corrupt := range []string{"key-2 ", "key-21"} {
		t.Run(corrupt, func(t *testing.T) { readWithCorruption(t, data, keys[2], []byte(corrupt), overwrite) })
	}
}
