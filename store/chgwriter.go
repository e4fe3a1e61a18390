package store

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"go.etcd.io/bbolt"
)

// changeWriter merges the changes of a memtable into `chg`. Nearly all of them come after the existing changes. A prepared
// transaction's changes may belong between older ones.
//
// For example, a segment has blocks with the revisions [10 12 15] and [20 22], and the memtable has 13, 25 and 26. The
// blocks are rewritten as [10 12 13 15] and [20 22 25 26]. If the last block overflows, it is filled completely and a new one
// begins. An earlier block is split evenly instead. See changeBlock for the encoding.
type changeWriter struct {
	segmentWriter
	arena *arena
}

// write writes the changes from a memtable, except for those that can no longer be read.
func (w *changeWriter) write(slabs [][]version, compactedRevision uint64) error {
	changes := make([]*version, 0, len(slabs)*slabLength)
	for _, slab := range slabs {
		for i := range slab {
			if !segmentBelow(segmentOf(slab[i].modRevision), compactedRevision) {
				changes = append(changes, &slab[i])
			}
		}
	}
	slices.SortFunc(changes, (*version).compare)

	for len(changes) > 0 {
		segment := segmentOf(changes[0].modRevision)
		n := 1
		for n < len(changes) && segmentOf(changes[n].modRevision) == segment {
			n++
		}

		bucket, err := w.openSegment(segment)
		if err != nil {
			return err
		}
		if err := w.mergeIntoSegment(bucket, changes[:n]); err != nil {
			return err
		}
		changes = changes[n:]
	}
	return nil
}

// change returns the change that v made.
func (v *version) change() change {
	return change{rev: v.modRevision, key: v.entry.key, kind: v.changeKind(), prevRevision: v.prevRevision}
}

// compare orders versions by their changes.
func (v *version) compare(w *version) int {
	if v.modRevision == w.modRevision {
		return bytes.Compare(v.entry.key, w.entry.key)
	}
	return cmp.Compare(v.modRevision, w.modRevision)
}

// mergeIntoSegment writes sorted changes into a segment. Each block gets the changes that belong before the next block.
func (w *changeWriter) mergeIntoSegment(segment *bbolt.Bucket, changes []*version) error {
	cursor := segment.Cursor()
	for len(changes) > 0 {
		k, v := seekChangeBlock(cursor, changes[0].change())
		var next []byte
		if k == nil {
			next, _ = cursor.First()
		} else {
			next, _ = cursor.Next()
		}

		n := len(changes)
		if next != nil {
			nextFirst, err := splitChangeBlockKey(next)
			if err != nil {
				return err
			}
			n, _ = slices.BinarySearchFunc(changes, nextFirst, func(v *version, c change) int {
				return v.change().compare(c)
			})
		}

		b := changeBlockBuilder{segment: segment, arena: w.arena, targetBytes: maxBlockBytes}
		if next != nil {
			b.targetBytes = evenBlockSize(len(v), changes[:n])
		}
		if err := b.build(k, v, changes[:n]); err != nil {
			return err
		}
		changes = changes[n:]
	}
	return nil
}

// evenBlockSize returns the target block size for merging changes into an existing block of size bytes. Splitting evenly
// leaves space in every block for later merges.
func evenBlockSize(size int, changes []*version) int {
	last := changes[0].modRevision
	for _, v := range changes {
		size += v.change().entrySize(last)
		last = v.modRevision
	}
	if blocks := (size + maxBlockBytes - 1) / maxBlockBytes; blocks > 1 {
		// Each block also needs a checksum, and 8 bytes in its key for the revision of its first change.
		return size/blocks + blockOverhead + 8
	}
	return maxBlockBytes
}

// changeBlockBuilder writes changes into blocks, one after the other.
type changeBlockBuilder struct {
	segment     *bbolt.Bucket
	arena       *arena
	targetBytes int // size at which a block is complete

	key   []byte // key of the current block
	block []byte // the current block, or nil
	last  change // the last change that was added
}

// build merges the changes of the existing block v, if k is not nil, with more changes. The first new block has the same
// key, and so replaces the existing one.
func (b *changeBlockBuilder) build(k, v []byte, changes []*version) error {
	if k != nil {
		old, err := openChangeBlock(k, v)
		if err != nil {
			return err
		}
		for {
			c, ok, err := old.next()
			if err != nil {
				return err
			}
			if !ok {
				break
			}

			for len(changes) > 0 && changes[0].change().compare(c) < 0 {
				if err := b.add(changes[0].change()); err != nil {
					return err
				}
				changes = changes[1:]
			}
			if err := b.add(c); err != nil {
				return err
			}
		}
	}

	for _, v := range changes {
		if err := b.add(v.change()); err != nil {
			return err
		}
	}
	return b.flush()
}

func (b *changeBlockBuilder) add(c change) error {
	if b.last.key != nil && c.compare(b.last) <= 0 {
		return fmt.Errorf("change of key %q at %d: %w: it follows %q at %d", c.key, c.rev, errInconsistent, b.last.key, b.last.rev)
	}

	if b.block != nil {
		size := len(b.key) + len(b.block) + blockOverhead - 1 // b.block already includes the format byte
		if size >= b.targetBytes || size+c.entrySize(b.last.rev) > maxBlockBytes {
			if err := b.flush(); err != nil {
				return err
			}
		}
	}

	if b.block == nil {
		b.key = c.appendBlockKey(b.key[:0]) // bbolt copies keys
		buf := append(b.arena.alloc(maxBlockBytes), blockFormat)
		b.block = c.appendFirstEntry(buf)
	} else {
		b.block = c.appendEntry(b.block, b.last.rev)
	}
	b.last = c
	return nil
}

func (b *changeBlockBuilder) flush() error {
	err := b.segment.Put(b.key, appendChecksum(b.key, b.block))
	b.block = nil
	return err
}
