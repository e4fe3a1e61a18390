package gateway

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/share"
)

const (
	// MaxSilence is how long a wait may send nothing, if its protocol leaves the choice to the server. Proxies give up after a minute,
	// and count that as a failure of the node.
	MaxSilence = 50 * time.Second
	// ChunkTimeout is how long a client may take to read each chunkBytes of a response, even while the node has memory to spare.
	ChunkTimeout = 30 * time.Second
	chunkBytes   = 64 << 10
	// bodyCopies is the number of copies of a request body in memory: as received, and encoded for the client port.
	bodyCopies = 2
)

// Exchange is an HTTP response writer that holds the resources of its request: the memory of the body and the response,
// and a slot of the port's concurrency limit. It gives up the slot whenever it waits for memory or for the client, so large
// requests and slow clients do not delay small ones. It is not safe for concurrent use.
type Exchange struct {
	http.ResponseWriter
	// Response is the memory that Write keeps in use.
	Response Response
	// Host is the client's host.
	Host string

	request *http.Request
	conn    *memory.Conn
	body    memory.Reservation
	slots   *share.Pool // nil if there is no concurrency limit
	hasSlot atomic.Bool // a read gives the slot up on any goroutine; see Response.OnWait

	isBatch, isInBatch bool // see ReserveBatch
}

// NewExchange returns the exchange for a request, without a slot. The caller must close it.
func (m *Memory) NewExchange(w http.ResponseWriter, r *http.Request, slots *share.Pool) *Exchange {
	host := share.HostOf(r.RemoteAddr)
	local, _ := r.Context().Value(http.LocalAddrContextKey).(net.Addr)
	x := &Exchange{
		ResponseWriter: w,
		Response:       m.NewResponse(host),
		Host:           host,
		request:        r,
		conn:           memory.ConnOf(local),
		body:           m.Requests.For(host),
		slots:          slots,
	}
	x.Response.OnWait(x.releaseSlot)
	return x
}

// Release frees the memory and the slot. The exchange can acquire them again.
func (x *Exchange) Release() {
	x.releaseSlot()
	x.body.Release()
	x.Response.Release()
}

// Close frees the memory and the slot for good.
func (x *Exchange) Close() {
	x.Release()
	x.Response.Close()
}

// AcquireSlot waits until the request has a slot. It returns ErrTooManyRequests if ctx is done first.
func (x *Exchange) AcquireSlot(ctx context.Context) error {
	if x.hasSlot.Load() || x.slots == nil {
		return nil
	}
	if err := x.slots.WaitAndTake(ctx, x.Host, 1); err != nil {
		return ErrTooManyRequests
	}
	x.hasSlot.Store(true)
	return nil
}

func (x *Exchange) releaseSlot() {
	if x.hasSlot.Swap(false) {
		x.slots.Return(x.Host, 1)
	}
}

// Collect is Response.Collect, and holds a slot during each read.
func (x *Exchange) Collect(ctx context.Context, read func() error) error {
	return x.Response.Collect(ctx, func() error {
		if err := x.AcquireSlot(ctx); err != nil {
			return err
		}
		defer x.releaseSlot()
		return read()
	})
}

// ReadBody waits for memory, and then reads the request body within timeout. The caller acquires a slot afterwards. It
// fails with memory.ErrOverloaded, with *http.MaxBytesError if the body exceeds limit, or with a connection error.
func (x *Exchange) ReadBody(ctx context.Context, limit int, timeout time.Duration) ([]byte, error) {
	if x.isInBatch {
		return io.ReadAll(x.request.Body)
	}
	x.releaseSlot()
	if x.request.ContentLength > int64(limit) {
		return nil, &http.MaxBytesError{Limit: int64(limit)}
	}

	var data bytes.Buffer
	source := http.MaxBytesReader(x.ResponseWriter, x.request.Body, int64(limit))
	size := int(x.request.ContentLength)
	if size < 0 {
		// Most chunked bodies are small, and must not wait for the memory of the largest one.
		err := x.receive(&data, io.LimitReader(source, memory.FreeBytes), timeout)
		if err != nil || data.Len() < memory.FreeBytes {
			return data.Bytes(), err
		}
		size = limit
	}

	if err := x.body.Resize(ctx, bodyCopies*size); err != nil {
		return nil, err
	}
	data.Grow(int(x.request.ContentLength) + bytes.MinRead)
	err := x.receive(&data, source, timeout)
	x.body.ForceResize(bodyCopies * data.Len())
	return data.Bytes(), err
}

func (x *Exchange) receive(data *bytes.Buffer, source io.Reader, timeout time.Duration) error {
	defer x.conn.BeginReceive(&x.body).End()
	control := http.NewResponseController(x.ResponseWriter)
	_ = control.SetReadDeadline(time.Now().Add(timeout)) // not all writers support deadlines
	if _, err := data.ReadFrom(source); err != nil {
		return err
	}
	// The HTTP server keeps reading, to notice when the client disconnects.
	_ = control.SetReadDeadline(time.Time{})
	return nil
}

// IsRead reports whether the request has no side effects, so that Collect may retry it.
func (x *Exchange) IsRead() bool {
	return x.request.Method == http.MethodGet || x.request.Method == http.MethodHead
}

// Charge charges a complete response, before its status is sent. A read has to run in Collect.
func (x *Exchange) Charge(bytes int) error {
	if x.IsRead() {
		return x.Response.Set(bytes)
	}
	return x.Response.Overdraw(bytes)
}

// Write sends data in chunks, each with its own deadline: slow clients get all of it, and stalled ones are disconnected.
func (x *Exchange) Write(data []byte) (n int, err error) {
	defer x.beginSend().End()
	return messageWriter{x}.Write(data)
}

// Send is like Write for one message that is written in parts.
func (x *Exchange) Send(write func(io.Writer)) {
	defer x.beginSend().End()
	write(messageWriter{x})
}

type messageWriter struct{ x *Exchange }

func (w messageWriter) Write(data []byte) (int, error) { return WriteInChunks(data, w.x.write) }

// WriteInChunks passes data to write in chunks, and stops at the first error. write must enforce ChunkTimeout.
func WriteInChunks(data []byte, write func(chunk []byte) (int, error)) (n int, err error) {
	for chunk := range slices.Chunk(data, chunkBytes) {
		written, err := write(chunk)
		n += written
		if err != nil {
			return n, err
		}
	}
	return n, nil
}

// BeginStream tells proxies to pass on each part of the response when it arrives. It precedes the first write.
func (x *Exchange) BeginStream() { x.Header().Set("X-Accel-Buffering", "no") }

// WriteChunk sends data as a single HTTP chunk, and flushes it.
func (x *Exchange) WriteChunk(data []byte) error {
	defer x.beginSend().End()
	if _, err := x.write(data); err != nil {
		return err
	}
	return http.NewResponseController(x.ResponseWriter).Flush()
}

func (x *Exchange) beginSend() *memory.Transfer {
	x.releaseSlot()
	if x.isBatch {
		return x.conn.BeginSend(&x.body)
	}
	x.body.Release()
	return x.Response.BeginSend(x.conn)
}

// write allows ChunkTimeout for each MiB.
func (x *Exchange) write(data []byte) (int, error) {
	defer x.conn.Progress()
	mebibytes := len(data) >> 20
	deadline := time.Now().Add(ChunkTimeout * time.Duration(1+mebibytes))
	_ = http.NewResponseController(x.ResponseWriter).SetWriteDeadline(deadline) // not all writers support deadlines
	return x.ResponseWriter.Write(data)
}

// Unwrap implements the interface that http.ResponseController looks for.
func (x *Exchange) Unwrap() http.ResponseWriter { return x.ResponseWriter }
