package nodelog

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
)

// A segment is its header and then frames, each at a multiple of frameAlign:
//
//	header: magic | sequence number of the segment | length of the one before | size of the file | salt | CRC32C | zeros
//	frame:  length of payload | CRC32C of payload | synced | shard | kind | CRC32C of the header | payload | zeros
//
// All numbers are little-endian, with 4 or 8 bytes. synced is how much of the segment was on
// disk before the frame was written; recovery needs it.
//
// The file is created at its full size, so truncation can be detected. A recycled file may contain stale bytes after the
// last frame. Neither those nor a client's value can be mistaken for a frame, because each frame header's CRC is seeded
// with the segment's random salt.
const (
	magic           = "kvdnode\x01" // the last byte is the version of the format
	fileHeaderSize  = 64
	frameHeaderSize = 32
	frameAlign      = 8
)

// kind is the type of a frame.
type kind uint32

const (
	kindEntries     kind = iota + 1 // entries that continue the shard's log
	kindMoved                       // entries that were in an older segment
	kindStableValue                 // a value of the stable state
	kindDropPrefix                  // deletes the entries up to an index
	kindDropSuffix                  // deletes the entries from an index on
	kindRemove                      // deletes the shard's entries and stable state
	kindState                       // the stable state and index range of every shard
	kindSync                        // empty marker: all earlier frames are on disk
	kindLimit
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// frame is a decoded frame.
type frame struct {
	shard      uint32
	kind       kind
	syncedUpTo int64
	payload    []byte
}

// frameSize returns the on-disk size, including padding, of a frame with the given payload size.
func frameSize(payload int) int64 {
	return int64(frameHeaderSize+payload+frameAlign-1) / frameAlign * frameAlign
}

func headerSum(salt uint64, header []byte) uint32 {
	var s [8]byte
	binary.LittleEndian.PutUint64(s[:], salt)
	return crc32.Update(crc32.Checksum(s[:], castagnoli), castagnoli, header)
}

// appendFrame appends an encoded frame to dst.
func appendFrame(dst []byte, salt uint64, synced int64, shard uint32, k kind, payload []byte) []byte {
	start := len(dst)
	var h [frameHeaderSize]byte
	binary.LittleEndian.PutUint32(h[0:], uint32(len(payload)))
	binary.LittleEndian.PutUint32(h[4:], crc32.Checksum(payload, castagnoli))
	binary.LittleEndian.PutUint64(h[8:], uint64(synced))
	binary.LittleEndian.PutUint32(h[16:], shard)
	binary.LittleEndian.PutUint32(h[20:], uint32(k))
	binary.LittleEndian.PutUint32(h[28:], headerSum(salt, h[:28]))

	dst = append(dst, h[:]...)
	dst = append(dst, payload...)
	for int64(len(dst)-start) < frameSize(len(payload)) {
		dst = append(dst, 0)
	}
	return dst
}

// readFrame decodes the frame at the start of data and returns its size. ok is false if there is no valid frame.
func readFrame(data []byte, salt uint64) (f frame, size int64, ok bool) {
	if len(data) < frameHeaderSize {
		return f, 0, false
	}
	k := kind(binary.LittleEndian.Uint32(data[20:]))
	knownKind := k != 0 && k < kindLimit
	if !knownKind || binary.LittleEndian.Uint32(data[28:]) != headerSum(salt, data[:28]) {
		return f, 0, false
	}

	payloadLen := int64(binary.LittleEndian.Uint32(data))
	f = frame{
		shard:      binary.LittleEndian.Uint32(data[16:]),
		kind:       k,
		syncedUpTo: int64(binary.LittleEndian.Uint64(data[8:])),
	}
	if payloadLen > int64(len(data)-frameHeaderSize) {
		return f, 0, false
	}

	f.payload = data[frameHeaderSize : frameHeaderSize+payloadLen]
	size = min(frameSize(int(payloadLen)), int64(len(data)))
	ok = crc32.Checksum(f.payload, castagnoli) == binary.LittleEndian.Uint32(data[4:])
	return f, size, ok
}

// segmentHeader encodes a segment header. prevEnd is the offset at which the previous segment's frames end, and size is
// this file's size.
func segmentHeader(seq uint64, prevEnd, size int64, salt uint64) []byte {
	h := make([]byte, fileHeaderSize)
	copy(h, magic)
	binary.LittleEndian.PutUint64(h[8:], seq)
	binary.LittleEndian.PutUint64(h[16:], uint64(prevEnd))
	binary.LittleEndian.PutUint64(h[24:], uint64(size))
	binary.LittleEndian.PutUint64(h[32:], salt)
	binary.LittleEndian.PutUint32(h[40:], crc32.Checksum(h[:40], castagnoli))
	return h
}

// readSegmentHeader validates and decodes a header written by segmentHeader.
func readSegmentHeader(data []byte, seq uint64) (prevEnd, size int64, salt uint64, err error) {
	switch {
	case len(data) < fileHeaderSize:
		return 0, 0, 0, fmt.Errorf("%w: truncated header", ErrCorrupt)
	case string(data[:len(magic)-1]) != magic[:len(magic)-1]:
		return 0, 0, 0, fmt.Errorf("%w: not a node log segment", ErrCorrupt)
	case binary.LittleEndian.Uint32(data[40:]) != crc32.Checksum(data[:40], castagnoli):
		return 0, 0, 0, fmt.Errorf("%w: header checksum mismatch", ErrCorrupt)
	case data[len(magic)-1] != magic[len(magic)-1]:
		return 0, 0, 0, fmt.Errorf("unknown format %d: install the release that wrote it", data[len(magic)-1])
	case binary.LittleEndian.Uint64(data[8:]) != seq:
		return 0, 0, 0, fmt.Errorf("%w: the header is for segment %d", ErrCorrupt, binary.LittleEndian.Uint64(data[8:]))
	}

	prevEnd = int64(binary.LittleEndian.Uint64(data[16:]))
	size = int64(binary.LittleEndian.Uint64(data[24:]))
	salt = binary.LittleEndian.Uint64(data[32:])
	return prevEnd, size, salt, nil
}
