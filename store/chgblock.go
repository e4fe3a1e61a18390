package store

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"

	"go.etcd.io/bbolt"
)

// changeKind is the type of a change: a put, a deletion, or the deletion of an expired key (since format 6).
type changeKind uint8

const (
	changePut changeKind = iota
	changeDelete
	changeExpire

	changeKindBits = 2 // bits for the kind in an encoded change, so one more kind is possible
)

// changeKind returns the kind of the change that wrote r.
func (r *record) changeKind() changeKind {
	switch {
	case r.expired:
		return changeExpire
	case r.tombstone():
		return changeDelete
	}
	return changePut
}

// change is an entry of `chg`. Its key points into the data from which it was decoded.
type change struct {
	rev          uint64
	key          []byte
	kind         changeKind
	prevRevision uint64 // revision of the live version that was replaced, or 0
}

// compare orders changes by revision, and then by key.
func (c change) compare(d change) int {
	if order := cmp.Compare(c.rev, d.rev); order != 0 {
		return order
	}
	return bytes.Compare(c.key, d.key)
}

// appendBlockKey appends the key of a block whose first change is c.
func (c change) appendBlockKey(dst []byte) []byte {
	return append(binary.BigEndian.AppendUint64(dst, c.rev), c.key...)
}

// splitChangeBlockKey is the inverse of appendBlockKey.
func splitChangeBlockKey(k []byte) (first change, err error) {
	if len(k) <= 8 {
		return change{}, fmt.Errorf("changes from %q: %w: key is too short", k, ErrCorrupt)
	}
	return change{rev: binary.BigEndian.Uint64(k), key: k[8:]}, nil
}

// keyLengthAndKind returns the field that combines the length of the key and the kind.
func (c change) keyLengthAndKind(keyBytes int) uint64 {
	return uint64(keyBytes)<<changeKindBits | uint64(c.kind)
}

// prevDistance returns c's revision minus the replaced version's, or 0 if nothing was replaced.
func (c change) prevDistance() uint64 {
	if c.prevRevision == 0 {
		return 0
	}
	return c.rev - c.prevRevision
}

// appendFirstEntry appends c as the first change of a block.
func (c change) appendFirstEntry(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, 0) // revision delta
	dst = binary.AppendUvarint(dst, c.keyLengthAndKind(0 /* keyBytes */))
	return binary.AppendUvarint(dst, c.prevDistance())
}

// appendEntry appends c after a change with revision last.
func (c change) appendEntry(dst []byte, last uint64) []byte {
	dst = binary.AppendUvarint(dst, c.rev-last)
	dst = binary.AppendUvarint(dst, c.keyLengthAndKind(len(c.key)))
	dst = append(dst, c.key...)
	return binary.AppendUvarint(dst, c.prevDistance())
}

// entrySize returns the number of bytes that appendEntry appends.
func (c change) entrySize(last uint64) int {
	keySize := uvarintSize(c.keyLengthAndKind(len(c.key))) + len(c.key)
	return uvarintSize(c.rev-last) + keySize + uvarintSize(c.prevDistance())
}

// changeBlock is a block of `chg/<segment>`: a run of changes in order. Each change is encoded as
//
//	distance to the revision before | length of key, kind | key | distance to the replaced revision
//
// in varints. The kind is in the lowest bits of its field. The last field is 0 if the key did not exist before.
//
// The block's bbolt key is the revision and key of its first change, so the first entry omits both.
//
// For example, a put that creates "a" at revision 100, and the deletion at 103 of "bc", last written at 90, are stored as
//
//	bbolt key   100 "a"
//	entry 1     0 | 0, put    |      | 0
//	entry 2     3 | 2, delete | "bc" | 13
type changeBlock struct {
	entryReader
	first change // decoded from the block's key
	last  change // most recent result of next
	begun bool   // next was called
}

// openChangeBlock verifies the block v, whose key in bbolt is k.
func openChangeBlock(k, v []byte) (b changeBlock, err error) {
	b.first, err = splitChangeBlockKey(k)
	if err != nil {
		return b, err
	}
	b.entryReader, err = openBlock(k, v, blockFormat)
	if err != nil {
		return b, fmt.Errorf("changes from key %q at %d: %w", b.first.key, b.first.rev, err)
	}
	return b, nil
}

// next returns the next change; ok is false after the last one and after an error.
func (b *changeBlock) next() (c change, ok bool, err error) {
	if len(b.rest) == 0 {
		if !b.begun {
			return change{}, false, b.corruptError()
		}
		return change{}, false, nil
	}

	delta := b.uvarint()
	lengthAndKind := b.uvarint()
	c.kind = changeKind(lengthAndKind & (1<<changeKindBits - 1))
	c.key = b.bytes(lengthAndKind >> changeKindBits)
	prevDistance := b.uvarint()

	if b.begun {
		c.rev = b.last.rev + delta
	} else {
		if delta != 0 || len(c.key) != 0 {
			b.failed = true
		}
		c.rev, c.key = b.first.rev, b.first.key
	}
	if prevDistance != 0 {
		c.prevRevision = c.rev - prevDistance
	}

	invalidPrev := prevDistance != 0 && prevDistance >= c.rev
	switch {
	case b.failed, len(c.key) == 0, c.kind > changeExpire, invalidPrev:
		return change{}, false, b.corruptError()
	case b.begun && c.compare(b.last) <= 0:
		return change{}, false, b.corruptError()
	}
	b.last = c
	b.begun = true
	return c, true, nil
}

func (b *changeBlock) corruptError() error {
	b.rest = nil
	b.begun = true
	return fmt.Errorf("changes from key %q at %d: %w: invalid content", b.first.key, b.first.rev, errInconsistent)
}

// changeCursor reads the changes of a segment in order. Call seek first. The keys of the changes point into the memory map
// of the file.
type changeCursor struct {
	cursor *bbolt.Cursor
	block  changeBlock
	atEnd  bool // there are no more blocks
}

func newChangeCursor(segment *bbolt.Bucket) *changeCursor {
	return &changeCursor{cursor: segment.Cursor()}
}

// seek returns the first change at or after a revision and key; ok is false if there is
// none, and after an error.
func (c *changeCursor) seek(rev uint64, key []byte) (change, bool, error) {
	from := change{rev: rev, key: key}
	k, v := seekChangeBlock(c.cursor, from)
	if target := from.appendBlockKey(nil); bytes.Compare(k, target) > 0 {
		// A corrupt branch page has led the search past some changes.
		return change{}, false, keyOrderError(k, target)
	}
	if k == nil {
		k, v = c.cursor.First()
	}
	if err := c.openCurrentBlock(k, v); err != nil {
		return change{}, false, err
	}

	for {
		found, ok, err := c.next()
		if !ok || found.compare(from) >= 0 {
			return found, ok, err
		}
	}
}

// next returns the next change. ok is false after the last one and after an error. After an error, the next call continues
// after the corrupt block.
func (c *changeCursor) next() (change, bool, error) {
	for {
		found, ok, err := c.block.next()
		blockExhausted := !ok && err == nil
		if !blockExhausted || c.atEnd {
			return found, ok, err
		}

		last := c.block.last
		if err := c.openCurrentBlock(c.cursor.Next()); err != nil {
			return change{}, false, err
		}
		if !c.atEnd && c.block.first.compare(last) <= 0 {
			return change{}, false, c.block.corruptError()
		}
	}
}

// openCurrentBlock makes v, whose key is k, the current block. A nil k means that there are no more.
func (c *changeCursor) openCurrentBlock(k, v []byte) (err error) {
	c.atEnd = k == nil
	if c.atEnd {
		c.block = changeBlock{begun: true}
		return nil
	}
	c.block, err = openChangeBlock(k, v)
	if err != nil {
		c.block.rest = nil
		c.block.begun = true
	}
	return err
}

// seekChangeBlock moves the cursor to the block to which change c belongs: the last one that begins at or before c. A nil k
// means that all blocks begin after c.
func seekChangeBlock(cursor *bbolt.Cursor, c change) (k, v []byte) {
	target := c.appendBlockKey(nil)
	k, v = cursor.Seek(target)
	if bytes.Equal(k, target) {
		return k, v
	}
	if k == nil {
		return cursor.Last()
	}
	return cursor.Prev()
}
