package store

import (
	"encoding/binary"
	"fmt"
	"math/bits"
)

// `hist` and `chg` pack many versions or changes into one bbolt value, called a block, because a small value costs bbolt
// as much time as a large one. The layout is:
//
//	format byte | entries | CRC32C
//
// The checksum covers the block's key in bbolt and everything before the checksum. It is verified whenever a block is
// opened.
const (
	blockFormat         = 1
	externalBlockFormat = 2     // a block of `hist` with values that begin in `old`; see values.go
	expiryBlockFormat   = 3     // a block of `hist` that may also have TTLs and expired keys
	blockOverhead       = 1 + 4 // format byte and checksum
)

// maxBlockBytes limits the size of a block together with its key, unless the first entry alone is larger. bbolt puts at
// least two values on a leaf page. Two of this size, with bbolt's headers, fill two pages of 4 KiB.
const maxBlockBytes = 4096 - 16 - 8

// openBlock verifies the block v stored under key k, and returns its entries. Formats above newestFormat are rejected.
func openBlock(k, v []byte, newestFormat byte) (entryReader, error) {
	checksumOffset := len(v) - 4
	switch {
	case checksumOffset < 1:
		return entryReader{}, fmt.Errorf("%w: %d bytes", ErrCorrupt, len(v))
	case keyedChecksum(k, v[:checksumOffset]) != binary.BigEndian.Uint32(v[checksumOffset:]):
		return entryReader{}, fmt.Errorf("%w: checksum does not match", ErrCorrupt)
	case v[0] < blockFormat || v[0] > newestFormat:
		return entryReader{}, fmt.Errorf("%w: unknown format %d", errInconsistent, v[0])
	}
	return entryReader{rest: v[1:checksumOffset]}, nil
}

// entryReader decodes the entries of a block. After an error, it returns only zeros.
type entryReader struct {
	rest   []byte
	failed bool
}

func (r *entryReader) uvarint() uint64 {
	// Fast path for single-byte varints.
	if len(r.rest) > 0 && r.rest[0] < 0x80 {
		n := r.rest[0]
		r.rest = r.rest[1:]
		return uint64(n)
	}

	n, size := binary.Uvarint(r.rest)
	if size <= 0 {
		r.rest = nil
		r.failed = true
		return 0
	}
	r.rest = r.rest[size:]
	return n
}

func (r *entryReader) bytes(n uint64) []byte {
	if n > uint64(len(r.rest)) {
		r.rest = nil
		r.failed = true
		return nil
	}
	data := r.rest[:n:n]
	r.rest = r.rest[n:]
	return data
}

// uvarintSize returns the length of n as a varint.
func uvarintSize(n uint64) int { return (bits.Len64(n|1) + 6) / 7 }
