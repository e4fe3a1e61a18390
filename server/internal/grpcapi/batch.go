package grpcapi

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// A Batch stream multiplexes a client's requests. Messages run concurrently, so responses may be out of order, and the
// client matches them by ID:
//
//	client --> read --> worker (handle) --> responses --> write --> client
//	            ^                                           |
//	            +-------------- messageWindow <-------------+
//
// Each message that is read gets one response. read queues it directly if it rejects the message, or if the message only
// checks on earlier ones (see cancelUnawaited).
//
// The stream ends in one of two ways:
//
//   - The client closes its side or disconnects. read exits, and write returns once no message is in flight.
//   - The node drains, or the credentials become invalid. read rejects further messages, while writeRemainingResponses
//     delivers the outcomes of those in flight. The client can then safely send the rest on another stream.

// batchStream is one client's stream of messages, each with operations for one shard. One goroutine reads the stream, and
// hands each message to a worker. The stream's gRPC handler goroutine writes the responses.
type batchStream struct {
	*service
	stream kvdpb.KV_BatchServer
	conn   *memory.Conn
	user   string // the user charged for the stream's memory
	// messageWindow holds a token for each further message that may be read. Reading a message takes one, and writing its
	// response returns it. This applies backpressure to a client that does not read its responses.
	messageWindow chan struct{}
	// responses has capacity for the whole window, so that no worker blocks on it.
	responses chan queuedResponse
	// rejections holds a token for each response that rejectOverloaded has queued.
	rejections chan struct{}
	// requestsEnded is closed when the client has closed its side of the stream or disconnected.
	requestsEnded chan struct{}
	// rejectionReason receives the error that ends the stream when the caller's credentials become invalid.
	rejectionReason chan error
	// inFlightMessages counts messages that were read and still await a response.
	inFlightMessages atomic.Int32
	// finalError is set once the stream is ending. Messages that are read afterwards are rejected with it.
	finalError atomic.Pointer[kvdpb.Error]
	// writerDone is set once responses are no longer sent.
	writerDone atomic.Bool

	mu sync.Mutex // guards cancelByID
	// cancelByID maps the ID of each in-flight message to its cancel function. An entry is removed after the response is
	// queued for the writer.
	cancelByID map[uint64]context.CancelFunc
}

// queuedResponse is a response that waits to be sent.
type queuedResponse struct {
	message   *kvdpb.BatchResponse
	memory    *memory.Transfer // nil if the message is not charged
	rejection bool             // holds a token in batchStream.rejections
}

// Batch implements kvdpb.KVServer.
func (s *kvService) Batch(stream kvdpb.KV_BatchServer) error {
	b := &batchStream{
		service:         s.service,
		stream:          stream,
		conn:            grpcmem.ConnOf(stream.Context()),
		user:            memoryUser(stream.Context()),
		messageWindow:   make(chan struct{}, maxInFlightMessages),
		responses:       make(chan queuedResponse, maxInFlightMessages),
		rejections:      make(chan struct{}, maxQueuedRejections),
		requestsEnded:   make(chan struct{}),
		rejectionReason: make(chan error, 1),
		cancelByID:      make(map[uint64]context.CancelFunc),
	}

	authorize := func(c *authz.Caller) error { return c.RequireLoginUnlessObserving().Err() }
	done, err := s.auth.AuthorizeWhileOpen(stream.Context(), authorize, b.endStream)
	if err != nil {
		return s.statusError(err, nil)
	}
	defer done()

	for range maxInFlightMessages {
		b.messageWindow <- struct{}{}
	}
	s.metrics.streams.Inc()
	defer s.metrics.streams.Dec()

	// The reader briefly outlives this handler, because its Recv returns only after the handler has. Node.drain waits for it.
	s.goroutines.Go(b.read)
	err = b.write()
	b.writerDone.Store(true)
	b.dropResponses()
	return err
}

// dropResponses releases the memory of the queued responses after the stream has ended.
func (b *batchStream) dropResponses() {
	for {
		select {
		case resp := <-b.responses:
			b.release(resp)
		default:
			return
		}
	}
}

// read receives messages, and starts a worker for each, until the stream ends.
func (b *batchStream) read() {
	defer close(b.requestsEnded)
	ctx := b.stream.Context()
	for b.memory.AwaitWindow(ctx, b.messageWindow) {
		req := new(kvdpb.BatchRequest)
		err := b.stream.RecvMsg(req)
		if err != nil && !errors.Is(err, grpcmem.ErrShed) {
			return // the client has closed the stream, or is gone
		}

		receivedBytes, waits := grpcmem.Received(ctx)
		b.inFlightMessages.Add(1)
		if usesLeases(req) {
			b.conn.SetUrgent()
		}

		// Reject the message if it was shed or the stream is closing.
		if err != nil {
			b.rejectOverloaded(req.Id, waits, apierr.ShedRetryDelay)
			continue
		}
		if final := b.closingError(); final != nil {
			b.reject(req.Id, waits, final)
			continue
		}

		if req.Check {
			resp := b.cancelUnawaited(req.Awaited)
			resp.Id = req.Id
			b.responses <- queuedResponse{message: resp}
			continue
		}

		limit, ok := b.reserveResponse(req)
		if !ok {
			b.rejectOverloaded(req.Id, waits, apierr.OverloadRetryDelay)
			continue
		}

		workCtx, cancel := context.WithTimeout(ctx, messageTimeout(req.TimeoutMs))
		b.mu.Lock()
		b.cancelByID[req.Id] = cancel
		b.mu.Unlock()

		// Recv has waited for this memory. Charge it again before the next message is received.
		request := b.memory.Requests.For(b.user)
		request.ForceResize(max(req.SizeVT(), receivedBytes))
		b.startWorker(workCtx, cancel, req, request, limit, waits)
	}
}

// closingError returns the error for new messages if the stream is ending, and nil otherwise.
func (b *batchStream) closingError() *kvdpb.Error {
	select {
	case <-b.closing: // reject immediately, because earlier messages may take a long time
		return apierr.ErrStreamClosing.Proto
	default:
		return b.finalError.Load()
	}
}

// reject queues an error response for a message without executing it.
func (b *batchStream) reject(id uint64, waits grpcmem.Waits, e *kvdpb.Error) {
	resp := &kvdpb.BatchResponse{Id: id, Header: b.responseHeader(0 /* shardID */), Error: e}
	resp.Header.Took = timesOfRejection(waits)
	b.responses <- queuedResponse{message: resp}
}

// timesOfRejection returns the breakdown for a message that was not executed, or nil if it has not waited either.
func timesOfRejection(waits grpcmem.Waits) *kvdpb.Took {
	if waits.Account == nil {
		return nil
	}
	waited := uint64(waits.Account.Total().Microseconds())
	return &kvdpb.Took{
		Node:            waited,
		Admission:       waited,
		AdmissionMargin: uint64(waits.Unaccounted.Microseconds()),
		Limit:           waits.Account.Longest(),
	}
}

// usesLeases reports whether a message shows that its client renews leases.
func usesLeases(req *kvdpb.BatchRequest) bool {
	return len(req.KeepAlive) > 0 || slices.ContainsFunc(req.Writes, func(op *kvdpb.WriteOp) bool {
		return op.GetLock() != nil
	})
}

// startWorker handles a message on a pooled goroutine, which then releases the message's context and memory.
func (b *batchStream) startWorker(
	ctx context.Context, cancel context.CancelFunc, req *kvdpb.BatchRequest, request memory.Reservation, limit *responseLimit, waits grpcmem.Waits,
) {
	b.workers.Start(func() {
		defer cancel()
		// The copy keeps the reservation off the heap.
		held := request
		defer held.Release()
		b.handle(ctx, req, limit, waits)
	})
}

// cancelUnawaited cancels the messages that the client no longer waits for. The response lists the awaited messages that
// the node is not working on. If such a message has completed, its response was queued before this one, so the client
// receives it first.
func (b *batchStream) cancelUnawaited(awaited []uint64) *kvdpb.BatchResponse {
	if len(awaited) > MaxBatchOps {
		err := apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the client is waiting for %d messages: the limit is %d", len(awaited), MaxBatchOps)
		return b.errorResponse(err, 0 /* shardID */)
	}

	resp := &kvdpb.BatchResponse{Header: b.responseHeader(0 /* shardID */)}
	b.mu.Lock()
	defer b.mu.Unlock()

	for _, id := range awaited {
		if b.cancelByID[id] == nil {
			resp.Lost = append(resp.Lost, id)
		}
	}
	for id, cancel := range b.cancelByID {
		if !slices.Contains(awaited, id) {
			cancel()
		}
	}
	return resp
}

// handle executes a message and queues its response for the writer.
func (b *batchStream) handle(ctx context.Context, req *kvdpb.BatchRequest, limit *responseLimit, waits grpcmem.Waits) {
	start := waits.Arrival()
	ctx, call := b.auth.NewCallContext(ctx, len(req.Writes) > 0)
	call.Admission.Add(waits.Account)
	active := &activeCall{
		call:         call,
		shard:        req.Header.GetShard(),
		startTime:    start,
		callCount:    len(req.Writes) + len(req.Gets) + len(req.KeepAlive) + len(req.Reads),
		targetOfCall: func(i int) callTarget { return targetInBatch(req, i) },
	}
	b.traffic.addCall(active)

	resp := b.execute(ctx, req, limit)
	resp.Id = req.Id

	now := time.Now()
	elapsed := now.Sub(start)
	sizeOfCall := func(i int) int { return sizeInBatch(req, resp, i) }
	b.endCall(active, now, countCalls(ctx, resp, active.callCount), sizeOfCall)
	resp.Header.Took = stepTimes(call, elapsed)
	resp.Header.Took.AdmissionMargin = uint64(waits.Unaccounted.Microseconds())
	b.metrics.observeBatch(ctx, req, resp, elapsed)
	b.slowCalls.logIfSlow(active, resp.Header, elapsed)
	b.auditor.logBatch(ctx, req, resp, start)
	withholdLargeResults(req.Writes, resp.Writes)

	b.responses <- queuedResponse{message: resp, memory: b.conn.Adopt(&limit.reservation)}
	if b.writerDone.Load() {
		b.dropResponses()
	}

	b.mu.Lock()
	delete(b.cancelByID, req.Id)
	b.mu.Unlock()
}

// write sends responses until the client has closed the stream and every message has a response.
func (b *batchStream) write() error {
	var sendErr error
	ended := b.requestsEnded
	closing := b.closing
	for ended != nil || b.inFlightMessages.Load() > 0 {
		select {
		case resp := <-b.responses:
			b.release(resp)
			if sendErr == nil {
				sendErr = b.stream.Send(resp.message)
			}
			b.countResponse()
		case <-ended:
			ended = nil
		case <-closing:
			return b.writeRemainingResponses(apierr.ErrStreamClosing)
		case err := <-b.rejectionReason:
			return b.writeRemainingResponses(err)
		}
	}

	// The context is done if the client has disconnected, but not if it has only closed its side.
	if err := b.stream.Context().Err(); err != nil {
		return status.FromContextError(err).Err()
	}
	return sendErr
}

// countResponse records that a response was written, so that another message may be read.
func (b *batchStream) countResponse() {
	b.inFlightMessages.Add(-1)
	b.messageWindow <- struct{}{}
}

// endStream ends the stream because its caller's credentials are no longer valid.
func (b *batchStream) endStream(cause error) {
	select {
	case b.rejectionReason <- cause:
	default: // the stream is already ending
	}
}

// writeRemainingResponses ends the stream of a stopping node or of an unauthenticated caller. It still responds to the
// messages that were read, within the time that Close allows. The status tells the client that no other messages were
// executed.
func (b *batchStream) writeRemainingResponses(cause error) error {
	ctx := b.stream.Context()

	// Set finalError first: read counts a message before it checks finalError, so each message is either awaited here or
	// rejected.
	b.finalError.Store(b.apiErrorOf(cause, 0 /* shardID */))
	for b.inFlightMessages.Load() > 0 {
		select {
		case resp := <-b.responses:
			b.release(resp)
			if err := b.stream.Send(resp.message); err != nil {
				return err
			}
			b.countResponse()
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
	return b.statusError(cause, nil)
}

// execute runs the operations of one message: writes first, then gets, then lease renewals.
//
// If one of these phases fails, the whole message normally fails with its error. But if the message has both writes
// and gets, or if renewals fail after either, only the operations of that phase fail, so that the other results survive.
func (b *batchStream) execute(ctx context.Context, req *kvdpb.BatchRequest, limit *responseLimit) *kvdpb.BatchResponse {
	if err := checkBatch(req); err != nil {
		return b.errorResponse(err, 0 /* shardID */)
	}
	if len(req.Writes) > 0 && req.HasUnknown() {
		return b.errorResponse(b.errUnknownFields(ctx), 0 /* shardID */)
	}
	if len(req.Reads) > 0 {
		return b.executeReads(ctx, req, limit)
	}

	caller := b.caller(ctx)
	r, err := b.route(caller.RequireLoginUnlessObserving(), req.Header, firstKey(req))
	if err != nil {
		return b.errorResponse(err, 0 /* shardID */)
	}

	resp := new(kvdpb.BatchResponse)
	msg := &message{
		service:       b.service,
		ctx:           ctx,
		caller:        caller,
		replica:       r,
		header:        req.Header,
		waitForTxns:   req.Wait,
		responseLimit: limit,
		attempt:       attempt{clientID: req.ClientId, ackedSeq: req.Acked, revisionAtFirstTry: req.FirstRev},
	}

	if len(req.Writes) > 0 {
		resp.Writes = make([]*kvdpb.WriteResult, len(req.Writes))
		if err := msg.executeWrites(req.Writes, resp.Writes); err != nil {
			if len(req.Gets) == 0 {
				return b.errorResponse(err, r.ID())
			}
			failWritesWithoutResult(resp.Writes, b.apiErrorOf(err, r.ID()))
		}
	}

	var age time.Duration
	if len(req.Gets) > 0 {
		resp.Gets = make([]*kvdpb.GetResult, len(req.Gets))
		age, err = msg.executeGets(req.Gets, req.Stale, resp.Gets)
		// Authorize again if permissions changed during the read, as Authenticator.InterceptUnary does.
		if current := b.caller(ctx); current != caller && err == nil {
			current.AuthorizeGets(req.Gets, resp.Gets)
		}
		if err != nil {
			if len(req.Writes) == 0 {
				return b.errorResponse(err, r.ID())
			}
			e := b.apiErrorOf(err, r.ID())
			for i := range resp.Gets {
				resp.Gets[i] = &kvdpb.GetResult{Error: e}
			}
		}
	}

	if len(req.KeepAlive) > 0 {
		resp.Kept, err = msg.keepAlive(req.KeepAlive, req.KeepAliveLocks)
		if err != nil {
			if len(req.Writes)+len(req.Gets) == 0 {
				return b.errorResponse(err, r.ID())
			}
			resp.Kept = failedKeepAlives(req.KeepAlive, b.apiErrorOf(err, r.ID()))
		}
	}

	resp.Header = b.responseHeaderWithAge(r.ID(), age)
	return resp
}

// failWritesWithoutResult sets an error for each write without a result.
func failWritesWithoutResult(results []*kvdpb.WriteResult, e *kvdpb.Error) {
	for i := range results {
		if results[i] == nil {
			results[i] = &kvdpb.WriteResult{Error: e}
		}
	}
}

// errorResponse returns the response to a message that failed as a whole.
func (b *batchStream) errorResponse(err error, shardID uint32) *kvdpb.BatchResponse {
	pb := b.apiErrorOf(err, shardID)
	if pb.Reason == kvdpb.Reason_REASON_UNAUTHENTICATED {
		b.endStream(err) // a new login requires a new stream
	}
	return &kvdpb.BatchResponse{Header: b.responseHeader(shardID), Error: pb}
}

// firstKey returns the key that routes a message without a shard in its header.
func firstKey(req *kvdpb.BatchRequest) []byte {
	if len(req.Writes) > 0 {
		return keyOfWrite(req.Writes[0])
	}
	if len(req.Gets) == 0 {
		return nil
	}
	return req.Gets[0].GetKey()
}

// keyOfWrite returns the key of a write, or the name of its lock. It returns nil for a transaction.
func keyOfWrite(op *kvdpb.WriteOp) []byte {
	switch w := op.Op.(type) {
	case *kvdpb.WriteOp_Put:
		return w.Put.GetKey()
	case *kvdpb.WriteOp_Delete:
		return w.Delete.GetKey()
	case *kvdpb.WriteOp_Lock:
		return w.Lock.GetName()
	}
	return nil
}

// messageTimeout returns how long a message may take. maxTimeout does not apply, because the work is canceled anyway once
// the client disconnects or stops waiting.
func messageTimeout(ms uint32) time.Duration {
	if ms == 0 {
		return defaultTimeout
	}
	return time.Duration(ms) * time.Millisecond
}
