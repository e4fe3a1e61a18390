package store

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// The encoding of a block of changes is a disk format, so its bytes must never change.
func TestChangeBlockEncoding(t *testing.T) {
	changes := []change{
		{rev: 0x1122334455667, key: []byte("a")},
		{rev: 0x1122334455667, key: []byte("b"), kind: changeDelete, prevRevision: 0x1122334455600},
		{rev: 0x1122334455700, key: []byte("key\x00"), prevRevision: 0x1122334455700 - 1<<28},
	}
	blocks := writeChanges(t, changes)
	if len(blocks) != 1 {
		t.Fatalf("%d blocks", len(blocks))
	}

	const key, value = "0001122334455667" + "61",
		"01" + "000000" + "00056267" + "990110" + "6b657900" + "8080808001" + "8a260a41"
	if got := hex.EncodeToString([]byte(blocks[0][0])); got != key {
		t.Errorf("key %s, want %s", got, key)
	}
	if got := hex.EncodeToString([]byte(blocks[0][1])); got != value {
		t.Errorf("block %s, want %s", got, value)
	}

	b, err := openChangeBlock([]byte(blocks[0][0]), []byte(blocks[0][1]))
	for _, want := range changes {
		c, ok, err := b.next()
		if !ok || err != nil || !sameChange(c, want) {
			t.Errorf("read %+v, %v, %v; want %+v", c, ok, err, want)
		}
	}
	if _, ok, more := b.next(); ok || more != nil || err != nil {
		t.Errorf("behind the last: %v, %v, %v", ok, more, err)
	}
}

// writeChanges writes changes to a segment of a new file, and returns its blocks.
func writeChanges(t *testing.T, changes []change) (blocks [][2]string) {
	t.Helper()
	f := newChangeFile(t)
	f.write(t, changes)
	err := f.db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket(chgBucket).ForEachBucket(func(name []byte) error {
			return tx.Bucket(chgBucket).Bucket(name).ForEach(func(k, v []byte) error {
				blocks = append(blocks, [2]string{string(k), string(v)})
				return nil
			})
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	return blocks
}

func sameChange(a, b change) bool {
	return a.rev == b.rev && bytes.Equal(a.key, b.key) && a.kind == b.kind && a.prevRevision == b.prevRevision
}

// changeFile is a file with only the bucket `chg`.
type changeFile struct{ db *bbolt.DB }

func newChangeFile(t *testing.T) changeFile {
	t.Helper()
	db, err := bbolt.Open(filepath.Join(t.TempDir(), "c.db"), 0o600, &bbolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	if err := db.Update(initFile); err != nil {
		t.Fatal(err)
	}
	return changeFile{db}
}

// write merges changes into the file, as a checkpoint does.
func (f changeFile) write(t *testing.T, changes []change) {
	t.Helper()
	slab := make([]version, len(changes))
	for i, c := range changes {
		slab[i] = version{record: record{modRevision: c.rev, versionNumber: 1}, prevRevision: c.prevRevision, entry: &keyEntry{key: c.key}}
		if c.kind == changeDelete {
			slab[i].versionNumber = 0
		}
	}
	err := f.db.Update(func(tx *bbolt.Tx) error {
		w := changeWriter{segmentWriter: segmentWriter{parent: tx.Bucket(chgBucket), fillPercent: chgFillPercent}, arena: new(arena)}
		return w.write([][]version{slab}, 0)
	})
	if err != nil {
		t.Fatal(err)
	}
}

// forEachSegment calls fn with a cursor for each segment.
func (f changeFile) forEachSegment(t *testing.T, fn func(id uint64, c *changeCursor)) {
	t.Helper()
	err := f.db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket(chgBucket).ForEachBucket(func(name []byte) error {
			id, err := segmentID(name)
			fn(id, newChangeCursor(tx.Bucket(chgBucket).Bucket(name)))
			return err
		})
	})
	if err != nil {
		t.Fatal(err)
	}
}

// TestMergeChanges writes changes, some of which belong between older ones, and compares what can be read with a sorted
// list.
func TestMergeChanges(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	for _, late := range []int{0, 1, 50, 100} { // percentage of changes that belong between older ones
		t.Run(fmt.Sprintf("late=%d", late), func(t *testing.T) {
			f := newChangeFile(t)
			var written []change
			top := uint64(1 << segmentBits)
			for range 60 {
				batch := randomChanges(rng, &top, late)
				slices.SortFunc(written, change.compare)
				batch = slices.DeleteFunc(batch, func(c change) bool {
					_, found := slices.BinarySearchFunc(written, c, change.compare)
					return found
				})
				f.write(t, batch)
				written = append(written, batch...)
			}

			slices.SortFunc(written, change.compare)
			f.compareChanges(t, rng, written)
			f.checkBlockSizes(t, written)
		})
	}
}

// randomChanges returns distinct changes. Most are above top, and raise it.
func randomChanges(rng *rand.Rand, top *uint64, late int) (batch []change) {
	n := 1 + rng.IntN(5)
	if rng.IntN(4) == 0 {
		n = rng.IntN(2000)
	}

	for range n {
		c := change{key: randomKey(rng, 2000), kind: changeKind(rng.IntN(2))}
		if rng.IntN(200) == 0 {
			c.key = bytes.Repeat(c.key, 1+min(6000, MaxKeyBytes)/len(c.key)) // a block of its own
		}
		if rng.IntN(3) > 0 {
			*top += 1 + rng.Uint64N(1<<14)
		}
		c.rev = *top
		if rng.IntN(100) < late {
			c.rev = 1<<segmentBits + rng.Uint64N(*top-1<<segmentBits+1)
		}
		if c.kind == changeDelete || rng.IntN(2) == 0 {
			c.prevRevision = 1 + rng.Uint64N(c.rev-1)
		}
		batch = append(batch, c)
	}

	slices.SortFunc(batch, change.compare)
	batch = slices.CompactFunc(batch, func(a, b change) bool { return a.compare(b) == 0 })
	rng.Shuffle(len(batch), func(i, j int) { batch[i], batch[j] = batch[j], batch[i] })
	return batch
}

// compareChanges reads all changes, and also reads from some random changes on.
func (f changeFile) compareChanges(t *testing.T, rng *rand.Rand, written []change) {
	t.Helper()
	f.forEachSegment(t, func(id uint64, cursor *changeCursor) {
		inSegment := slices.Clone(written)
		inSegment = slices.DeleteFunc(inSegment, func(c change) bool { return segmentOf(c.rev) != id })
		from := []change{{}, {rev: inSegment[len(inSegment)-1].rev + 1}}
		for range 50 {
			c := inSegment[rng.IntN(len(inSegment))]
			from = append(from, c, change{rev: c.rev + uint64(rng.IntN(3)) - 1, key: randomKey(rng, 2000)})
		}

		for i, start := range from {
			n, _ := slices.BinarySearchFunc(inSegment, start, change.compare)
			c, ok, err := cursor.seek(start.rev, start.key)
			for n < len(inSegment) && (i == 0 || rng.IntN(500) > 0) { // the first time, read to the end
				if !ok || err != nil || !sameChange(c, inSegment[n]) {
					t.Fatalf("segment %d from %d %x: read %+v, %v, %v; want %+v", id, start.rev, start.key, c, ok, err, inSegment[n])
				}
				n++
				c, ok, err = cursor.next()
			}
			if n == len(inSegment) && (ok || err != nil) {
				t.Fatalf("segment %d from %d %x: read %+v, %v behind the last", id, start.rev, start.key, c, err)
			}
		}
	})
}

// checkBlockSizes checks that no block is too large, and that there are not more blocks than needed.
func (f changeFile) checkBlockSizes(t *testing.T, written []change) {
	t.Helper()
	var blocks, size, segments int
	err := f.db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket(chgBucket).ForEachBucket(func(name []byte) error {
			segments++
			return tx.Bucket(chgBucket).Bucket(name).ForEach(func(k, v []byte) error {
				blocks++
				size += len(k) + len(v)
				if len(k)+len(v) > maxBlockBytes && len(k) < maxBlockBytes/2 {
					t.Errorf("a block of %d bytes", len(k)+len(v))
				}
				return nil
			})
		})
	})
	if err != nil {
		t.Fatal(err)
	}

	// Split blocks are at least half full. If there is a large key between two blocks, this is true for both together.
	if limit := 3*size/maxBlockBytes + 2*segments; blocks > limit {
		t.Errorf("%d changes of %d bytes are in %d blocks, want %d at most", len(written), size, blocks, limit)
	}
}

// Writing a change that already exists is an error, because no valid store can get into that state.
func TestDuplicateChangeIsRejected(t *testing.T) {
	f := newChangeFile(t)
	c := change{rev: 7, key: []byte("a")}
	f.write(t, []change{c})
	err := f.db.Update(func(tx *bbolt.Tx) error {
		w := changeWriter{segmentWriter: segmentWriter{parent: tx.Bucket(chgBucket), fillPercent: chgFillPercent}, arena: new(arena)}
		return w.write([][]version{{{record: record{modRevision: 7, versionNumber: 1}, entry: &keyEntry{key: c.key}}}}, 0)
	})
	if !errors.Is(err, ErrCorrupt) {
		t.Errorf("written again: %v", err)
	}
}

// A block ends exactly where the next change would make it too large.
func TestChangeBlockSizeLimit(t *testing.T) {
	const n = 3
	overhead := blockOverhead + 8 + n + 3 + 4*(n-1) // first: revision and 3 numbers; then 4 bytes each
	for _, extra := range []int{-1, 0, 1} {
		var changes []change
		rest := maxBlockBytes - overhead + extra
		for i := range n {
			size := 1000
			if i == n-1 {
				size = rest
			}
			rest -= size
			changes = append(changes, change{rev: uint64(i + 1), key: append([]byte{byte('a' + i)}, bytes.Repeat([]byte("k"), size)...)})
		}

		blocks := writeChanges(t, changes)
		size := len(blocks[0][0]) + len(blocks[0][1])
		if (extra <= 0 && (len(blocks) != 1 || size != maxBlockBytes+extra)) || (extra > 0 && len(blocks) != 2) {
			t.Errorf("%d bytes above the bound: %d blocks, the first of %d bytes", extra, len(blocks), size)
		}
	}
}
