package transport

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"sync"
)

// A frame on the wire:
//
//	length  uint32  bytes that follow it
//	crc     uint32  CRC32C of all that follows it
//	kind    uint8
//	id      uint64  request id, which its responses echo
//	body    bytes
//
// All numbers are little-endian.
const (
	lengthBytes = 4
	crcEnd      = lengthBytes + 4
	kindOffset  = crcEnd
	idOffset    = kindOffset + 1
	headerBytes = idOffset + 8
	// minLength is the minimum value of the length field: crc, kind and id.
	minLength = headerBytes - lengthBytes
)

// preface opens every connection. A client that does not send it is not a kvd node, and is rejected.
const preface = "kvd\x01"

// kind is the type of a frame's body. The numbers are part of the wire format.
type kind uint8

const (
	kindHello      kind = 1  // peerpb.Hello, or its reply
	kindPing       kind = 2  // empty keepalive
	kindReply      kind = 3  // the response to the request with that id
	kindFailure    kind = 4  // peerpb.Failure, in place of the response
	kindAppend     kind = 5  // peerpb.AppendRequest
	kindVote       kind = 6  // peerpb.VoteRequest
	kindPreVote    kind = 7  // peerpb.VoteRequest
	kindTimeoutNow kind = 8  // peerpb.TimeoutNowRequest
	kindHeartbeats kind = 9  // peerpb.Heartbeats
	kindCall       kind = 10 // peerpb.CallRequest
	kindSnapshot   kind = 11 // peerpb.SnapshotBegin
	kindChunk      kind = 12 // bytes of the snapshot
	kindChunkEnd   kind = 13 // empty: the snapshot is complete
	kindChunkAbort kind = 14 // empty: the sender gave up
	kindProgress   kind = 15 // peerpb.SnapshotProgress, from the receiver
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Frames are built in pooled buffers. Small and large frames use separate pools, so that small frames do not pin large
// buffers.
const (
	smallFrameBytes  = 2 << 10
	pooledFrameBytes = 512 << 10
)

var (
	smallFrames = sync.Pool{New: func() any { return &frame{buf: make([]byte, 0, smallFrameBytes)} }}
	largeFrames = sync.Pool{New: func() any { return &frame{} }}
)

// frame is an encoded outgoing message.
type frame struct {
	buf      []byte // header and body
	reserved int    // bytes of the connection's queue that it has reserved
	isCall   bool   // it is a call or its response; see conn.enqueue
}

// newFrame returns a frame for a body of this size.
func newFrame(k kind, size int) *frame {
	size += headerBytes
	var f *frame
	if size <= smallFrameBytes {
		f = smallFrames.Get().(*frame)
	} else {
		f = largeFrames.Get().(*frame)
		if cap(f.buf) < size {
			f.buf = make([]byte, 0, size)
		}
	}

	f.buf = f.buf[:headerBytes]
	f.buf[kindOffset] = byte(k)
	f.reserved = 0
	f.isCall = false
	return f
}

// seal fills in the header, once the body is complete.
func (f *frame) seal(id uint64) {
	binary.LittleEndian.PutUint32(f.buf, uint32(len(f.buf)-lengthBytes))
	binary.LittleEndian.PutUint64(f.buf[idOffset:], id)
	binary.LittleEndian.PutUint32(f.buf[lengthBytes:], crc32.Checksum(f.buf[crcEnd:], castagnoli))
}

// free returns the frame to its pool. The frame must not be used afterwards.
func (f *frame) free() {
	switch {
	case cap(f.buf) <= smallFrameBytes:
		smallFrames.Put(f)
	case cap(f.buf) <= pooledFrameBytes:
		largeFrames.Put(f)
	}
}

// header is the decoded header of a received frame.
type header struct {
	kind     kind
	id       uint64
	bodySize int
	crc      uint32
	head     [headerBytes - crcEnd]byte // the part of the head that the checksum covers
}

// readHeader reads a frame header from r. limit is the maximum size of the whole frame.
func readHeader(r io.Reader, scratch []byte, limit int) (header, error) {
	scratch = scratch[:headerBytes]
	if _, err := io.ReadFull(r, scratch); err != nil {
		return header{}, err
	}

	length := int(binary.LittleEndian.Uint32(scratch))
	if length < minLength || length > limit-lengthBytes {
		return header{}, fmt.Errorf("%w: length %d", ErrCorruptFrame, length)
	}

	h := header{
		kind:     kind(scratch[kindOffset]),
		id:       binary.LittleEndian.Uint64(scratch[idOffset:]),
		bodySize: length - minLength,
		crc:      binary.LittleEndian.Uint32(scratch[lengthBytes:]),
	}
	copy(h.head[:], scratch[crcEnd:])
	return h, nil
}

// maxBodyBytes returns the limit for a received frame. It is low if the sender need not be a member, or if the decoded
// message is much larger than the frame.
func maxBodyBytes(fromStranger bool, k kind) int {
	const (
		maxJoinBytes      = 64 << 10
		maxHeartbeatBytes = 256
	)
	switch {
	case fromStranger:
		return maxJoinBytes
	case k == kindHeartbeats:
		return maxHeartbeats * maxHeartbeatBytes
	}
	return MaxFrameBytes
}

// readBody fills body, which has h.bodySize bytes, and checks the frame's checksum. It calls renewDeadline between pieces of
// pieceBytes.
func (h *header) readBody(r io.Reader, body []byte, renewDeadline func() error) error {
	for rest := body; len(rest) > 0; {
		n := min(len(rest), pieceBytes)
		if _, err := io.ReadFull(r, rest[:n]); err != nil {
			return err
		}
		rest = rest[n:]
		if len(rest) > 0 {
			if err := renewDeadline(); err != nil {
				return err
			}
		}
	}

	crc := crc32.Checksum(h.head[:], castagnoli)
	crc = crc32.Update(crc, castagnoli, body)
	if crc != h.crc {
		return fmt.Errorf("%w: checksum", ErrCorruptFrame)
	}
	return nil
}

// encoder is a message that can write itself into a frame.
type encoder interface {
	SizeVT() int
	MarshalToSizedBufferVT([]byte) (int, error)
}

// encode builds a frame from m.
func encode(k kind, m encoder) (*frame, error) {
	size := m.SizeVT()
	if size > MaxFrameBytes-headerBytes {
		return nil, fmt.Errorf("%w: %d bytes", ErrFrameTooLarge, size)
	}

	f := newFrame(k, size)
	f.buf = f.buf[:headerBytes+size]
	if _, err := m.MarshalToSizedBufferVT(f.buf[headerBytes:]); err != nil {
		f.free()
		return nil, fmt.Errorf("encode message: %w", err)
	}
	return f, nil
}
