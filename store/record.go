package store

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
)

// A record of `cur` is
//
//	format byte | mod revision | create revision | version | lease | CRC32C | value
//
// with integers in big-endian order. bbolt has no checksums for data pages, so each record has one. It covers the key, the
// header before it and the value, so it also detects a record under a wrong key.
//
// Large values begin in the bucket `val` (see values.go). Then the format is externalRecordFormat, and the record has
// this in place of the value:
//
//	length of the part in `val` | the rest of the value
//
// If the key has a TTL, expiryRecordOffset is added to the format, and the Expiry follows the checksum.
const (
	recordFormat         = 1
	externalRecordFormat = 2
	expiryRecordOffset   = 2
	crcOffset            = 1 + 4*8
	recordHeaderSize     = crcOffset + 4
)

// segmentBits is the number of low bits in which the revisions of a segment differ: 2^26 revisions are 16.4 seconds.
const segmentBits = 26

// castagnoli is the table for CRC32C, which processors compute in hardware.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// segmentOf returns the segment of a revision.
func segmentOf(rev uint64) uint64 { return rev >> segmentBits }

// segmentBelow reports whether a segment can no longer be read, because its last revision is below compactedRevision.
func segmentBelow(segment, compactedRevision uint64) bool {
	return segment < segmentOf(compactedRevision)
}

// record is a decoded version of a key. A tombstone has versionNumber 0 and no value. The value points into the data
// from which it was decoded.
type record struct {
	modRevision    uint64
	createRevision uint64
	versionNumber  uint64
	lease          uint64
	expiry         *Expiry
	value          []byte
	// externalLength is the length of the value's prefix that is stored out of line, in `val` or `old`; see values.go.
	externalLength    uint32
	oldSegmentPlusOne uint32 // 1 + the segment of `old` that holds the prefix, or 0 if it is in `val`
	expired           bool   // in a tombstone: the key's TTL or lease has expired
}

// valueLength returns the length of the whole value.
func (r record) valueLength() int { return int(r.externalLength) + len(r.value) }

func (r record) tombstone() bool { return r.versionNumber == 0 }

// versionMeta is the metadata of a live version. The zero value means that there is none.
type versionMeta struct {
	modRevision    uint64
	createRevision uint64
	versionNumber  uint64
	lease          uint64
	expiry         *Expiry
	valueBytes     int // length of the value
	inlineBytes    int // bytes of the value that are stored with the key rather than in `val`
}

func (r record) meta() versionMeta {
	return versionMeta{
		modRevision:    r.modRevision,
		createRevision: r.createRevision,
		versionNumber:  r.versionNumber,
		lease:          r.lease,
		expiry:         r.expiry,
		valueBytes:     r.valueLength(),
		inlineBytes:    len(r.value),
	}
}

// version returns the metadata as a Version of key.
func (m versionMeta) version(key []byte) Version {
	return Version{
		Key:            key,
		CreateRevision: m.createRevision,
		ModRevision:    m.modRevision,
		Version:        m.versionNumber,
		Lease:          m.lease,
		Expiry:         m.expiry,
	}
}

// version returns the record as a Version of key. It does not copy the value.
func (r record) version(key []byte) Version {
	return Version{
		Key:            key,
		Value:          r.value,
		CreateRevision: r.createRevision,
		ModRevision:    r.modRevision,
		Version:        r.versionNumber,
		Lease:          r.lease,
		Expiry:         r.expiry,
	}
}

// encodedSize returns the number of bytes that encode appends.
func (r record) encodedSize() int {
	size := recordHeaderSize + len(r.value)
	if r.expiry != nil {
		size += r.expiry.encodedSize()
	}
	if r.externalLength > 0 {
		size += 4
	}
	return size
}

// encode appends the record of key to dst. It does not allocate if dst has a free capacity of encodedSize.
func (r record) encode(dst, key []byte) []byte {
	start := len(dst)
	if r.externalLength > 0 {
		dst = append(dst, externalRecordFormat)
	} else {
		dst = append(dst, recordFormat)
	}
	dst = binary.BigEndian.AppendUint64(dst, r.modRevision)
	dst = binary.BigEndian.AppendUint64(dst, r.createRevision)
	dst = binary.BigEndian.AppendUint64(dst, r.versionNumber)
	dst = binary.BigEndian.AppendUint64(dst, r.lease)
	dst = append(dst, 0, 0, 0, 0) // placeholder for the checksum

	if r.expiry != nil {
		dst[start] += expiryRecordOffset
		dst = r.expiry.encode(dst)
	}
	if r.externalLength > 0 {
		dst = binary.BigEndian.AppendUint32(dst, r.externalLength)
	}
	dst = append(dst, r.value...)

	data := dst[start:]
	sum := recordSum(key, data[:crcOffset], data[recordHeaderSize:])
	binary.BigEndian.PutUint32(data[crcOffset:], sum)
	return dst
}

// decodeRecord verifies and decodes the record of key.
func decodeRecord(key, data []byte) (record, error) {
	if len(data) < recordHeaderSize {
		return record{}, fmt.Errorf("record of key %q: %w: %d bytes", key, ErrCorrupt, len(data))
	}
	format := data[0]
	if format < recordFormat || format > externalRecordFormat+expiryRecordOffset {
		return record{}, fmt.Errorf("record of key %q: %w: unknown format %d", key, ErrCorrupt, format)
	}

	value := data[recordHeaderSize:len(data):len(data)]
	if recordSum(key, data[:crcOffset], value) != binary.BigEndian.Uint32(data[crcOffset:]) {
		return record{}, fmt.Errorf("record of key %q: %w: checksum does not match", key, ErrCorrupt)
	}

	r := record{
		modRevision:    binary.BigEndian.Uint64(data[1:]),
		createRevision: binary.BigEndian.Uint64(data[9:]),
		versionNumber:  binary.BigEndian.Uint64(data[17:]),
		lease:          binary.BigEndian.Uint64(data[25:]),
		value:          value,
	}
	if format > externalRecordFormat {
		format -= expiryRecordOffset
		fields := entryReader{rest: r.value}
		r.expiry = fields.expiry()
		if r.expiry == nil || fields.failed {
			return record{}, fmt.Errorf("record of key %q: %w: its TTL is missing", key, errInconsistent)
		}
		r.value = fields.rest
	}
	if format == externalRecordFormat {
		if len(r.value) < 4 || binary.BigEndian.Uint32(r.value) == 0 {
			return record{}, fmt.Errorf("record of key %q: %w: the length of its external value is missing", key, errInconsistent)
		}
		r.externalLength = binary.BigEndian.Uint32(r.value)
		r.value = r.value[4:]
	}

	return r, nil
}

func recordSum(key, header, value []byte) uint32 {
	sum := crc32.Update(0, castagnoli, key)
	sum = crc32.Update(sum, castagnoli, header)
	return crc32.Update(sum, castagnoli, value)
}

// appendEscaped appends key in an order-preserving, prefix-free encoding: 0x00 becomes 0x00 0xFF, and 0x00 0x01 terminates
// the key.
func appendEscaped(dst, key []byte) []byte {
	for _, b := range key {
		dst = append(dst, b)
		if b == 0x00 {
			dst = append(dst, 0xFF)
		}
	}
	return append(dst, 0x00, 0x01)
}

// appendHistKey appends the key of a block in `hist` whose oldest version is at rev. The newest block of a key comes first.
func appendHistKey(dst, key []byte, rev uint64) []byte {
	return binary.BigEndian.AppendUint64(appendEscaped(dst, key), ^rev)
}

// splitHistKey splits a key of `hist` into the escaped key and the revision.
func splitHistKey(k []byte) (escaped []byte, rev uint64, err error) {
	if len(k) < 2+8 { // terminator and revision
		return nil, 0, fmt.Errorf("history key %q: %w: too short", k, ErrCorrupt)
	}
	revOffset := len(k) - 8
	return k[:revOffset], ^binary.BigEndian.Uint64(k[revOffset:]), nil
}

// appendUnescaped is the inverse of appendEscaped.
func appendUnescaped(dst, escaped []byte) ([]byte, error) {
	end := len(escaped) - 2
	terminated := end >= 0 && escaped[end] == 0x00 && escaped[end+1] == 0x01
	if !terminated {
		return nil, fmt.Errorf("history key %q: %w: no end mark", escaped, ErrCorrupt)
	}

	for i := 0; i < end; i++ {
		dst = append(dst, escaped[i])
		if escaped[i] == 0x00 {
			i++
			if i >= end || escaped[i] != 0xFF {
				return nil, fmt.Errorf("history key %q: %w: bad escape", escaped, ErrCorrupt)
			}
		}
	}
	return dst, nil
}

// appendChecksum appends a checksum of key and data to data. verifyChecksum verifies and removes it.
func appendChecksum(key, data []byte) []byte {
	return binary.BigEndian.AppendUint32(data, keyedChecksum(key, data))
}

func verifyChecksum(key, data []byte) ([]byte, error) {
	checksumOffset := len(data) - 4
	if checksumOffset < 0 {
		return nil, fmt.Errorf("record %q: %w: %d bytes", key, ErrCorrupt, len(data))
	}
	if keyedChecksum(key, data[:checksumOffset]) != binary.BigEndian.Uint32(data[checksumOffset:]) {
		return nil, fmt.Errorf("record %q: %w: checksum does not match", key, ErrCorrupt)
	}
	return data[:checksumOffset:checksumOffset], nil
}

func keyedChecksum(key, data []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, data)
}
