package server

import (
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// freeInFlightMessages is how many messages of a Batch stream may be in flight without a reservation.
	freeInFlightMessages = 8
	// Each further one reserves inFlightMessageBytes for its goroutine and small values, and resultBytes for each operation.
	inFlightMessageBytes = 8 << 10
	resultBytes          = 96
)

// reserveResponse returns the limit for the response to a message, or false if the message has to be rejected. It does not
// wait for memory, because that would delay the lease renewals on the stream.
func (b *batchStream) reserveResponse(req *kvdpb.BatchRequest) (*responseLimit, bool) {
	limit := &responseLimit{reservation: b.memory.Responses.For(b.user)}
	if b.inFlightMessages.Load() <= freeInFlightMessages {
		return limit, true
	}
	ops := len(req.Writes) + len(req.Gets)
	bytes := min(inFlightMessageBytes+ops*resultBytes, memory.SmallBytes)
	if limit.reservation.TryResize(bytes) {
		return limit, true
	}
	// Renewals must not fail, and large writes should not be sent twice.
	if (ops == 0 && len(req.KeepAlive) > 0) || req.SizeVT() > memory.SmallBytes {
		limit.reservation.ForceResize(bytes)
		return limit, true
	}
	return nil, false
}

// rejectOverloaded rejects a message for lack of memory. It waits for the writer, so that rejections do not accumulate for a
// client that does not read.
func (b *batchStream) rejectOverloaded(id uint64, retryAfter time.Duration) {
	resp := b.errorResponse(memory.ErrOverloaded, 0)
	resp.Id, resp.Error.RetryAfterMs = id, uint32(retryAfter/time.Millisecond)
	dequeued := make(chan struct{})
	b.responses <- queuedResponse{message: resp, dequeued: dequeued}
	select {
	case <-dequeued:
	case <-b.stream.Context().Done():
	}
}

// release is called when the response leaves the queue.
func (r queuedResponse) release() {
	r.memory.End()
	if r.dequeued != nil {
		close(r.dequeued)
	}
}
