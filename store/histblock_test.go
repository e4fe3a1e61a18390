package store

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// The encoding of a block of history is a disk format, so its bytes must never change.
func TestHistBlockEncoding(t *testing.T) {
	key := []byte("k\x00")
	versions := []record{
		{modRevision: 0x1122334455700},
		{modRevision: 0x1122334455667, createRevision: 0x1122334455600, versionNumber: 300, lease: 9, value: []byte("value")},
		{modRevision: 0x1122334455600, createRevision: 0x1122334455600, versionNumber: 1},
	}
	k := appendHistKey(nil, key, versions[2].modRevision)
	block := encodeHistBlock(nil, k, versions)

	const wantKey, want = "6b00ff0001" + "fffeeddccbbaa9ff",
		"01" + "800200" + "67ac0267090576616c7565" + "0001000000" + "1f6fb51b"
	if got := hex.EncodeToString(k); got != wantKey {
		t.Errorf("key %s, want %s", got, wantKey)
	}
	if got := hex.EncodeToString(block); got != want {
		t.Errorf("block %s, want %s", got, want)
	}

	size := blockOverhead
	for i := range versions {
		size += histEntrySize(&versions[i], versions[2].modRevision, blockFormat)
	}
	if size != len(block) {
		t.Errorf("%d bytes, not %d", len(block), size)
	}

	b, err := openHistBlock(0, k, block)
	for _, want := range versions {
		r, ok, err := b.next()
		if !ok || err != nil || fmt.Sprintf("%+v", r.version(key)) != fmt.Sprintf("%+v", want.version(key)) {
			t.Errorf("read %+v, %v, %v; want %+v", r, ok, err, want)
		}
	}
	if _, ok, more := b.next(); ok || more != nil || err != nil {
		t.Errorf("behind the last: %v, %v, %v", ok, more, err)
	}
}

// histBlockSizes returns the sizes of a key's blocks, including their keys.
func histBlockSizes(t *testing.T, s *Store, key []byte) (sizes []int) {
	t.Helper()
	escaped := appendEscaped(nil, key)
	err := s.view.Load().file.db.View(func(tx *bbolt.Tx) error {
		hist := tx.Bucket(histBucket)
		return hist.ForEachBucket(func(name []byte) error {
			return hist.Bucket(name).ForEach(func(k, v []byte) error {
				if bytes.HasPrefix(k, escaped) {
					sizes = append(sizes, len(k)+len(v))
				}
				return nil
			})
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	return sizes
}

// keyHistory has all versions of one key, which is written again and again.
type keyHistory struct {
	key   []byte
	model *model
}

// put writes the key with a value of the given size, or deletes it if size is negative.
func (h *keyHistory) put(t *testing.T, s *Store, size int) {
	t.Helper()
	rev := s.Revision() + 1
	b := s.Begin(s.AppliedIndex()+1, 1)
	var err error
	if size < 0 {
		_, _, err = b.Delete(rev, h.key)
		h.model.delete(rev, h.key)
	} else {
		value := bytes.Repeat([]byte{byte(rev)}, size)
		_, _, err = b.Put(rev, h.key, value, rev%3)
		h.model.put(rev, h.key, value, rev%3)
	}
	if err != nil {
		t.Fatal(err)
	}
	b.Commit(rev)
}

// compareWithModel reads the key at every revision, alone and in a range in both directions.
func (h *keyHistory) compareWithModel(t *testing.T, s *Store) {
	t.Helper()
	for rev := uint64(1); rev <= s.Revision(); rev++ {
		want, exists := h.model.versionAt(string(h.key), rev)
		got, ok, err := s.Get(t.Context(), h.key, rev)
		if err != nil || ok != exists || (ok && !sameVersion(got, want)) {
			t.Fatalf("Get at %d = %d bytes of %d, %v, %v; want %d", rev, len(got.Value), got.ModRevision, ok, err, want.ModRevision)
		}

		for _, reverse := range []bool{false, true} {
			p, err := s.Range(context.Background(), RangeOptions{Revision: rev, Reverse: reverse})
			if err != nil || p.Count != len(h.model.liveVersions(nil, nil, rev, false)) {
				t.Fatalf("Range at %d has %d keys, %v", rev, p.Count, err)
			}
			for _, v := range p.Versions {
				if want, _ := h.model.versionAt(string(v.Key), rev); !sameVersion(v, want) {
					t.Fatalf("Range at %d: %+v, want %+v", rev, v, want)
				}
			}
		}
	}
}

// TestLongHistory writes thousands of versions of one key, with values of all sizes and other keys in between, over many
// checkpoints. It reads the key at every revision.
func TestLongHistory(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	h := &keyHistory{key: []byte("b"), model: newModel()}
	for _, key := range []string{"a", "b\x00", "c"} { // before and after h.key
		other := &keyHistory{key: []byte(key), model: h.model}
		for range 3 {
			other.put(t, s, 10)
		}
	}

	for range 3000 {
		size := rng.IntN(40)
		switch rng.IntN(40) {
		case 0:
			size = -1
		case 1:
			size = maxBlockBytes/2 + rng.IntN(maxBlockBytes)
		case 2:
			size = 3 * maxBlockBytes
		}
		h.put(t, s, size)
		if rng.IntN(300) == 0 {
			mustCheckpoint(t, s)
		}
	}

	h.compareWithModel(t, s) // partly from memory
	mustCheckpoint(t, s)
	h.compareWithModel(t, s)
	mustBeIntact(t, s)

	sizes, large := histBlockSizes(t, s, h.key), 0
	for _, size := range sizes {
		if size > maxBlockBytes {
			large++
		}
	}
	if len(sizes) > 600 || large == 0 {
		t.Errorf("%d blocks, %d of them for one large version", len(sizes), large)
	}
}

// A block has as many versions as fit exactly.
func TestHistBlockSizeLimit(t *testing.T) {
	for _, extra := range []int{-1, 0, 1} {
		s := mustOpen(t, testConfig(t.TempDir()))
		defer s.Close()
		h := &keyHistory{key: []byte("key"), model: newModel()}

		// Each version takes six bytes in addition to its value: two for the length of the value, and one for each of four
		// other numbers.
		const n = 4
		space := maxBlockBytes - blockOverhead - len(appendHistKey(nil, h.key, 1)) - 6*n + extra
		for i := range n {
			h.put(t, s, space/n+(space%n)*(i/(n-1)))
		}
		h.put(t, s, 1) // replaces the last version, so that it moves to the history
		mustCheckpoint(t, s)

		sizes := histBlockSizes(t, s, h.key)
		if (extra <= 0 && (len(sizes) != 1 || sizes[0] != maxBlockBytes+extra)) || (extra > 0 && len(sizes) != 2) {
			t.Errorf("%d bytes above the bound: blocks of %d bytes", extra, sizes)
		}
		h.compareWithModel(t, s)
		mustBeIntact(t, s)
	}
}

// TestTransactionAtEarlierRevision writes keys at one revision that is lower than those of other changes in the file.
func TestTransactionAtEarlierRevision(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	writeNumberedKeys(t, s, 0, 10*keysPerEntry, 20, func() {})
	mustCheckpoint(t, s)

	late := s.Revision() / 2
	b := s.Begin(s.AppliedIndex()+1, 1)
	for i := range 300 {
		// Write the keys in descending order, which is not the order of changes in the file.
		if _, _, err := b.Put(late, fmt.Appendf(nil, "txn%03d", 300-i), []byte("v"), 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(late)
	mustCheckpoint(t, s)

	mustBeIntact(t, s)
	p, err := s.Range(context.Background(), RangeOptions{Start: []byte("txn"), End: []byte("txo"), Revision: late, CountOnly: true})
	if err != nil || p.Count != 300 {
		t.Errorf("at %d there are %d keys, %v", late, p.Count, err)
	}
}
