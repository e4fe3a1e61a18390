package store

import (
	"bufio"
	"encoding/binary"
	"hash/crc32"
	"io"
	"os"
	"slices"
)

// A hint file is a sequence of frames, one for each log entry. All integers are little-endian:
//
//	CRC32C of the rest (4 bytes) | hint count (4) | entry index (8) | entry term (8) | entry CRC32C (4) | hints
//
// A hint is the result of one lookup:
//
//	lookup number in the entry (4) | key CRC32C (4) | mod revision (8) | create revision (8) | version (8) |
//	lease (8) | value length (4) | inline value bytes (4)
//
// If the key did not exist, the mod revision is 0. If it has a TTL, a second hint with the same lookup number follows, whose
// first three revisions are the fields of the Expiry.
const (
	hintHeaderSize = 4 + 4 + 8 + 8 + 4
	hintSize       = 4 + 4 + 4*8 + 4 + 4
)

// entryID identifies the content of a log entry.
type entryID struct {
	index    uint64
	term     uint64
	checksum uint32 // CRC32C of the content
}

// appendHint appends the result of a lookup to the hints of an entry.
func appendHint(dst []byte, lookup uint32, key []byte, v versionMeta) []byte {
	dst = appendHintFields(dst, lookup, key, v)
	if e := v.expiry; e != nil {
		dst = appendHintFields(dst, lookup, key, versionMeta{modRevision: e.TTLMs, createRevision: e.DeadlineMs, versionNumber: e.Owner})
	}
	return dst
}

func appendHintFields(dst []byte, lookup uint32, key []byte, v versionMeta) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, lookup)
	dst = binary.LittleEndian.AppendUint32(dst, crc32.Checksum(key, castagnoli))
	dst = binary.LittleEndian.AppendUint64(dst, v.modRevision)
	dst = binary.LittleEndian.AppendUint64(dst, v.createRevision)
	dst = binary.LittleEndian.AppendUint64(dst, v.versionNumber)
	dst = binary.LittleEndian.AppendUint64(dst, v.lease)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(v.valueBytes))
	return binary.LittleEndian.AppendUint32(dst, uint32(v.inlineBytes))
}

// decodeHint is the inverse of appendHintFields, for a hint of hintSize bytes.
func decodeHint(data []byte) (lookup, keySum uint32, v versionMeta) {
	lookup = binary.LittleEndian.Uint32(data)
	keySum = binary.LittleEndian.Uint32(data[4:])
	return lookup, keySum, versionMeta{
		modRevision:    binary.LittleEndian.Uint64(data[8:]),
		createRevision: binary.LittleEndian.Uint64(data[16:]),
		versionNumber:  binary.LittleEndian.Uint64(data[24:]),
		lease:          binary.LittleEndian.Uint64(data[32:]),
		valueBytes:     int(binary.LittleEndian.Uint32(data[40:])),
		inlineBytes:    int(binary.LittleEndian.Uint32(data[44:])),
	}
}

// appendHintFrame appends the frame of an entry with its hints.
func appendHintFrame(dst []byte, id entryID, hints []byte) []byte {
	start := len(dst)
	dst = append(dst, 0, 0, 0, 0) // placeholder for the checksum
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(hints)/hintSize))
	dst = binary.LittleEndian.AppendUint64(dst, id.index)
	dst = binary.LittleEndian.AppendUint64(dst, id.term)
	dst = binary.LittleEndian.AppendUint32(dst, id.checksum)
	dst = append(dst, hints...)
	binary.LittleEndian.PutUint32(dst[start:], crc32.Checksum(dst[start+4:], castagnoli))
	return dst
}

// hintReader reads a hint file, frame by frame.
type hintReader struct {
	file  *os.File
	in    *bufio.Reader
	frame []byte
	id    entryID // the entry to which the frame belongs
	hints []byte  // hints of the frame that were not used yet
}

func newHintReader(f *os.File) *hintReader { return &hintReader{file: f, in: bufio.NewReader(f)} }

// next reads the next frame. It returns false at the end of the file, and at a frame that is incomplete or corrupt.
func (r *hintReader) next() bool {
	r.frame = slices.Grow(r.frame[:0], hintHeaderSize)[:hintHeaderSize]
	if _, err := io.ReadFull(r.in, r.frame); err != nil {
		return false
	}
	size := int64(binary.LittleEndian.Uint32(r.frame[4:])) * hintSize
	if size > maxHintBytes {
		return false
	}

	r.frame = slices.Grow(r.frame, int(size))[:hintHeaderSize+size]
	if _, err := io.ReadFull(r.in, r.frame[hintHeaderSize:]); err != nil {
		return false
	}
	if crc32.Checksum(r.frame[4:], castagnoli) != binary.LittleEndian.Uint32(r.frame) {
		return false
	}

	r.id = entryID{
		index:    binary.LittleEndian.Uint64(r.frame[8:]),
		term:     binary.LittleEndian.Uint64(r.frame[16:]),
		checksum: binary.LittleEndian.Uint32(r.frame[24:]),
	}
	r.hints = r.frame[hintHeaderSize:]
	return true
}

// find returns the result of a lookup. The lookups of an entry must be requested in ascending order. sameKey is false
// if the recorded lookup was for another key.
func (r *hintReader) find(lookup uint32, key []byte) (v versionMeta, found, sameKey bool) {
	for len(r.hints) > 0 {
		recorded, keySum, v := decodeHint(r.hints)
		if recorded > lookup {
			break
		}
		r.hints = r.hints[hintSize:]
		if recorded == lookup {
			v.expiry = r.nextExpiry(lookup)
			return v, true, keySum == crc32.Checksum(key, castagnoli)
		}
	}
	return versionMeta{}, false, true
}

// nextExpiry returns the expiry that follows the hint of a lookup, or nil.
func (r *hintReader) nextExpiry(lookup uint32) *Expiry {
	if len(r.hints) == 0 {
		return nil
	}
	recorded, _, fields := decodeHint(r.hints)
	if recorded != lookup {
		return nil
	}
	return &Expiry{TTLMs: fields.modRevision, DeadlineMs: fields.createRevision, Owner: fields.versionNumber}
}
