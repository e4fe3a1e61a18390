package grpcmem

import (
	"context"
	"fmt"
	"runtime"
	"sync/atomic"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/memory"
)

// gRPC's SendMsg returns once a message is queued, but the message uses memory until it is written. This file keeps it
// charged to the memory budget for that long:
//
//  1. wrapResponse charges the message and wraps it in a response.
//  2. codec.Marshal encodes it, and splits the buffer into chunks.
//  3. gRPC frees each chunk after writing it. That calls response.Put, which records that the client is not stalled.
//  4. The last Put recycles the buffer and releases the charge.

const (
	// chunkBytes is the unit in which a client's progress is observed: one HTTP/2 frame.
	chunkBytes = 16 << 10
	// maxPooledBytes is the size of the largest buffer that is reused.
	maxPooledBytes = 8 << 20
)

// buffers wastes at most a fifth of a buffer. gRPC's default pool takes 1 MiB for anything above 32 KiB.
var buffers = func() mem.BufferPool {
	var sizes []int
	for size := maxPooledBytes; size > memory.FreeBytes; size -= size / 5 {
		sizes = append(sizes, size)
	}
	return mem.NewTieredBufferPool(sizes...)
}()

// vtMessage is a message with generated marshalers.
type vtMessage interface {
	SizeVT() int
	MarshalToSizedBufferVT([]byte) (int, error)
}

// Size returns the encoded size of a protobuf message, and 0 for other values.
func Size(m any) int {
	switch m := m.(type) {
	case vtMessage:
		return m.SizeVT()
	case proto.Message:
		return proto.Size(m)
	}
	return 0
}

// response is a charged message on its way to a client. It is the mem.BufferPool of its own chunks, which is how gRPC
// reports that it has written or dropped one. gRPC reports nothing when a connection ends, but memory.Conn.Close covers that.
type response struct {
	mem.NopBufferPool
	message    any // nil once it is encoded
	size       int
	conn       *memory.Conn
	transfer   *memory.Transfer
	pooled     *[]byte // buffer borrowed from the buffers pool, or nil
	cleanup    runtime.Cleanup
	chunksLeft atomic.Int32
	written    chan struct{} // closed after the last chunk; optional
}

// wrapResponse charges a message. The result must be passed to the codec.
func (p *Port) wrapResponse(ctx context.Context, m any, size int) *response {
	reservation := p.Responses.For(p.User(ctx))
	reservation.ForceResize(size)
	conn := ConnOf(ctx)
	return &response{
		message:  m,
		size:     size,
		conn:     conn,
		transfer: conn.Adopt(&reservation),
	}
}

// codec extends another codec to marshal *response values.
type codec struct{ encoding.CodecV2 }

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	r, ok := v.(*response)
	if !ok {
		return c.CodecV2.Marshal(v)
	}

	data, err := r.encode()
	if err != nil {
		r.transfer.End()
		return nil, fmt.Errorf("marshal %T: %w", r.message, err)
	}

	r.message = nil
	// gRPC drops a message without freeing it if the stream is reset just before the message is queued.
	r.cleanup = runtime.AddCleanup(r, (*memory.Transfer).End, r.transfer)
	return r.split(data), nil
}

func (r *response) encode() (data []byte, err error) {
	if r.size > maxPooledBytes {
		data = make([]byte, r.size)
	} else {
		r.pooled = buffers.Get(r.size)
		data = *r.pooled
	}

	if m, ok := r.message.(vtMessage); ok {
		_, err = m.MarshalToSizedBufferVT(data)
		return data, err
	}
	return proto.MarshalOptions{}.MarshalAppend(data[:0], r.message.(proto.Message))
}

// split divides data into chunks. The last one includes the remainder, because gRPC never returns tiny buffers.
func (r *response) split(data []byte) mem.BufferSlice {
	chunks := make([][]byte, max(len(data)/chunkBytes, 1))
	out := make(mem.BufferSlice, len(chunks))
	r.chunksLeft.Store(int32(len(chunks)))
	for i := range chunks {
		chunks[i] = data[i*chunkBytes:]
		if i < len(chunks)-1 {
			chunks[i] = chunks[i][:chunkBytes]
		}
		out[i] = mem.NewBuffer(&chunks[i], r)
	}
	return out
}

// Put implements mem.BufferPool.
func (r *response) Put(*[]byte) {
	r.conn.Progress()
	if r.chunksLeft.Add(-1) > 0 {
		return
	}

	r.cleanup.Stop()
	if r.pooled != nil {
		buffers.Put(r.pooled)
	}
	r.transfer.End()
	if r.written != nil {
		close(r.written)
	}
}
