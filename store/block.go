package store

import (
	"encoding/binary"
	"fmt"
	"math/bits"
)

// `hist` and `chg` store many versions or changes in one value, a block, because bbolt
// needs as much time for a small value as for a large one. A block is
//
//	format byte | entries | CRC32C
//
// The checksum covers the block's key in bbolt and everything before the checksum. It is verified whenever a block is
// opened.
const (
	blockFormat         = 1
	externalBlockFormat = 2 // a block of `hist` with values that begin in `old`; see values.go
	blockOverhead       = 1 + 4
)

// maxBlockBytes limits the size of a block together with its key, unless the first entry alone is larger. bbolt puts at
// least two values on a leaf page. Two of this size, with bbolt's headers, fill two pages of 4 KiB.
const maxBlockBytes = 4096 - 16 - 8

// openBlock verifies the block v, whose key is k, and returns its entries. Formats above newest are rejected.
func openBlock(k, v []byte, newest byte) (entryReader, error) {
	cut := len(v) - 4
	switch {
	case cut < 1:
		return entryReader{}, fmt.Errorf("%w: %d bytes", ErrCorrupt, len(v))
	case keyedChecksum(k, v[:cut]) != binary.BigEndian.Uint32(v[cut:]):
		return entryReader{}, fmt.Errorf("%w: checksum does not match", ErrCorrupt)
	case v[0] < blockFormat || v[0] > newest:
		return entryReader{}, fmt.Errorf("%w: unknown format %d", ErrCorrupt, v[0])
	}
	return entryReader{rest: v[1:cut]}, nil
}

// entryReader decodes the entries of a block. After an error, it returns only zeros.
type entryReader struct {
	rest   []byte
	failed bool
}

func (r *entryReader) uvarint() uint64 {
	if len(r.rest) > 0 && r.rest[0] < 0x80 {
		n := r.rest[0]
		r.rest = r.rest[1:]
		return uint64(n)
	}
	n, size := binary.Uvarint(r.rest)
	if size <= 0 {
		r.rest, r.failed = nil, true
		return 0
	}
	r.rest = r.rest[size:]
	return n
}

func (r *entryReader) bytes(n uint64) []byte {
	if n > uint64(len(r.rest)) {
		r.rest, r.failed = nil, true
		return nil
	}
	data := r.rest[:n:n]
	r.rest = r.rest[n:]
	return data
}

// uvarintSize returns the length of n as a varint.
func uvarintSize(n uint64) int { return (bits.Len64(n|1) + 6) / 7 }
