package grpcapi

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
	// maxQueuedRejections bounds the rejections for a client that does not read. They are not charged.
	maxQueuedRejections = 32
)

// reserveResponse returns the limit for the response to a message, or false if the message has to be rejected. It does not
// wait for memory, because that would delay the lease renewals on the stream.
func (b *batchStream) reserveResponse(req *kvdpb.BatchRequest) (*responseLimit, bool) {
	limit := &responseLimit{reservation: b.memory.Responses.For(b.user)}
	if b.inFlightMessages.Load() <= freeInFlightMessages {
		return limit, true
	}
	ops := len(req.Writes) + len(req.Gets) + len(req.Reads)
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

// rejectOverloaded rejects a message for lack of memory. It blocks while maxQueuedRejections are queued.
func (b *batchStream) rejectOverloaded(id uint64, retryAfter time.Duration) {
	resp := queuedResponse{message: b.errorResponse(memory.ErrOverloaded, 0)}
	resp.message.Id, resp.message.Error.RetryAfterMs = id, uint32(retryAfter/time.Millisecond)
	select {
	case b.rejections <- struct{}{}:
		resp.rejection = true
	case <-b.stream.Context().Done():
	}
	b.responses <- resp
}

// release is called when a response leaves the queue.
func (b *batchStream) release(resp queuedResponse) {
	resp.memory.End()
	if resp.rejection {
		<-b.rejections
	}
}
