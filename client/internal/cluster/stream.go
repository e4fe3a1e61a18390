package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A sender multiplexes calls to one node over a bidirectional Batch stream:
//
//  1. Replica.enqueue adds a call to the batchQueue for its shard and kind. A queue is ready if it has calls and its window, the
//     limit on its in-flight messages, allows another message.
//  2. sendLoop forms a message from the first ready queue, encodes it, adds it to inFlight, and sends it.
//  3. receiveLoop finds the message by the ID in the response, since responses may arrive in any order. It frees the message's
//     slot in the window, and delivers the results to the calls by position.
//
// A response, the end of the stream and the periodic sweep (sweep.go) race to complete a call. Each first removes the message
// from inFlight, or the call from its message, under the node's mutex, so only one of them does. A completed call may be reused
// immediately. The message points into its calls' buffers, which is why it is encoded before it is added to inFlight.

// stream is a Batch RPC to a node.
type stream struct {
	grpc   grpc.BidiStreamingClient[kvdpb.BatchRequest, kvdpb.BatchResponse]
	cancel context.CancelFunc
	link   *link  // connection that carries the stream
	login  *login // credentials that the stream was opened with
}

// sendLoop sends messages from the queues that are ready, one queue after another, until the sender is closed.
func (s *sender) sendLoop() {
	for range s.wake {
		for s.sendNext() {
		}
		s.mu.Lock()
		closed := s.stopped
		s.mu.Unlock()
		if closed {
			s.failQueued(nil /* cause */)
			return
		}
	}
}

// sendNext sends a message, and reports whether there may be more to send.
func (s *sender) sendNext() bool {
	s.mu.Lock()
	waiting := s.hasReadyQueue()
	closed := s.stopped
	reconcile := s.needsReconcile && s.stream != nil
	s.needsReconcile = false
	s.mu.Unlock()
	hasWork := waiting || reconcile
	if closed || !hasWork {
		return false
	}

	st, err := s.openStream()
	if err != nil {
		s.failQueued(err)
		return false
	}
	if reconcile {
		s.reconcileMessages(st)
	}

	// Let callers that have just received their responses make their next calls first. That makes messages larger, and costs
	// nothing if no other goroutine is runnable.
	runtime.Gosched()
	m := s.formNext()
	if m == nil {
		return true
	}

	if invariant.Enabled {
		for _, write := range m.writes {
			invariant.Check(write.Attempt != nil || m.req.Acked < write.Seq, "C3: a message does not acknowledge its own writes")
		}
	}

	m.stream = st
	data, err := codec{}.Marshal(&m.req)
	if err != nil {
		s.failUnsentMessage(m, err)
		return true
	}
	if !s.addInFlight(m) {
		data.Free()
		s.failUnsentMessage(m, ErrConnBroken)
		return true
	}

	// From here on, the calls are completed by the response, by sweep, or when the stream ends.
	if err := st.grpc.SendMsg(encodedMessage{data}); err != nil && !errors.Is(err, io.EOF) { // receiveLoop gets the error
		st.cancel()
	}
	return true
}

// reconcileMessages sends the node a list of the messages that still await a response. The node cancels its work on all
// other messages, and reports those in the list that it does not have.
func (s *sender) reconcileMessages(st *stream) {
	req := &kvdpb.BatchRequest{Header: new(kvdpb.Header), Check: true}
	s.cluster.setRouting(req.Header)

	s.mu.Lock()
	s.nextID++
	req.Id = s.nextID
	for id, m := range s.inFlight {
		if m.stream == st {
			req.Awaited = append(req.Awaited, id)
		}
	}
	s.mu.Unlock()

	if err := st.grpc.SendMsg(req); err != nil && !errors.Is(err, io.EOF) { // receiveLoop gets the error
		st.cancel()
	}
}

// formNext forms a message from the first queue that is ready.
func (s *sender) formNext() *message {
	s.mu.Lock()
	defer s.mu.Unlock()

	q := s.popReadyQueue()
	if q == nil {
		return nil
	}

	m := q.formMessage(s.cluster.revision.Load())
	if m != nil {
		q.addInFlight(1)
		m.inWindow = true
		if q.kind.hasCallsBlockedByTxn() {
			s.inFlightBlockedByTxn++
		}
		s.cluster.setRouting(&m.header)
		m.sentTick = s.cluster.tick.Load()
		m.req.TimeoutMs = m.timeoutMillis()
		s.nextID++
		m.id = s.nextID
		m.req.Id = s.nextID
		s.cluster.markSent(m)
	}
	s.makeReady(q)
	return m
}

const (
	// The node must respond to a message responseMargin before the last deadline of its calls, so that the response, which
	// says what the node waited for, still arrives in time. The margin is at most a tenth of the remaining time.
	responseMargin = 100 * time.Millisecond
	// lockedTimeout is how long a message may block on locked keys. Its call has had no effect by then and is resent, which
	// gives other blocked calls a turn.
	lockedTimeout = timing.LockedKeyWait
	// maxTimeout is the longest timeout of a message.
	maxTimeout = time.Hour
)

// timeoutMillis returns how long the node may work on the message, in milliseconds.
func (m *message) timeoutMillis() uint32 {
	var last time.Time
	for _, cl := range m.calls {
		if cl.deadline.After(last) {
			last = cl.deadline
		}
	}

	left := time.Until(last)
	left -= min(left/10, responseMargin)
	if m.req.Wait {
		left = min(left, lockedTimeout)
	}
	left = min(max(left, time.Millisecond), maxTimeout)
	return uint32(left / time.Millisecond)
}

// addInFlight adds the message to those in flight, where receiveLoop and sweep find it. It returns false if the stream
// has ended.
func (s *sender) addInFlight(m *message) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stream != m.stream || s.stopped {
		return false
	}
	s.inFlight[m.id] = m
	return true
}

// failUnsentMessage fails the calls of a message that was not sent.
func (s *sender) failUnsentMessage(m *message, cause error) {
	s.mu.Lock()
	s.leaveWindow(m)
	s.mu.Unlock()
	for _, cl := range m.calls {
		cl.fail(ErrNotSent, cause, false /* sent */)
	}
	m.free()
}

// leaveWindow removes the message from its queue's in-flight window, so that the next one may be sent. The caller holds
// mu.
func (s *sender) leaveWindow(m *message) {
	if m.inWindow {
		m.inWindow = false
		m.queue.addInFlight(-1)
		if m.queue.kind.hasCallsBlockedByTxn() {
			s.inFlightBlockedByTxn--
		}
		s.makeReady(m.queue)
	}
	if s.hasReadyQueue() {
		s.wakeSender()
	}
}

// openStream returns the current stream. It opens a new one if there is none, or if the login has changed. The old
// stream ends once all its responses have arrived.
func (s *sender) openStream() (*stream, error) {
	current := s.login()
	s.mu.Lock()
	st := s.stream
	if st != nil && st.login != current {
		s.stream = nil
	}
	s.mu.Unlock()

	if st != nil {
		if st.login == current {
			return st, nil
		}
		_ = st.grpc.CloseSend() // it never fails
	}

	// If the connection opens but the node then sends nothing, sweep ends this earlier.
	connectCtx, cancelConnect := context.WithTimeout(s.owner.lifetime, connectTimeout)
	defer cancelConnect()
	l, err := s.verifiedLink(connectCtx)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(s.owner.lifetime)
	batch, err := kvdpb.NewKVClient(l.conn).Batch(ctx)
	if err != nil {
		cancel()
		return nil, fmt.Errorf("open stream to %s: %w", s, err)
	}
	st = &stream{
		grpc:   batch,
		cancel: cancel,
		link:   l,
		login:  current,
	}

	s.mu.Lock()
	if s.stopped {
		s.mu.Unlock()
		cancel()
		return nil, ErrNotSent
	}
	s.stream = st
	s.cluster.running.Go(func() { s.receiveLoop(st) })
	s.mu.Unlock()
	return st, nil
}

// receiveLoop delivers the responses on a stream to the calls, until the stream ends.
func (s *sender) receiveLoop(st *stream) {
	defer st.cancel()
	var resp kvdpb.BatchResponse
	for {
		resp = kvdpb.BatchResponse{Writes: resp.Writes[:0], Gets: resp.Gets[:0], Kept: resp.Kept[:0]}
		if err := st.grpc.RecvMsg(&resp); err != nil {
			s.endStream(st, err)
			return
		}

		s.ObserveHeader(resp.Header)
		for _, id := range resp.Lost {
			if m := s.removeInFlight(id); m != nil {
				m.fail(errMessageLost)
			}
		}
		if m := s.removeInFlight(resp.Id); m != nil {
			if !m.req.Wait {
				s.latency.observeRequest(s.cluster, m.sentTick)
			}
			s.cluster.deliver(m, &resp)
		}
		// A result that stays in a reused slice would keep its whole message in memory.
		clear(resp.Writes)
		clear(resp.Gets)
		clear(resp.Kept)
	}
}

// removeInFlight removes and returns an in-flight message. It returns nil if the message has timed out.
func (s *sender) removeInFlight(id uint64) *message {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := s.inFlight[id]
	if m != nil {
		delete(s.inFlight, id)
		s.leaveWindow(m)
	}
	return m
}

// endStream fails the calls that are in flight on the stream.
func (s *sender) endStream(st *stream, cause error) {
	var lost []*message
	s.mu.Lock()
	if s.stream == st {
		s.stream = nil
	}
	for id, m := range s.inFlight {
		if m.stream == st {
			delete(s.inFlight, id)
			s.leaveWindow(m)
			lost = append(lost, m)
		}
	}
	s.mu.Unlock()

	for _, m := range lost {
		m.fail(cause)
	}
}

// assertOwnsCalls asserts that the caller, which has removed the message from inFlight, may write to its calls.
func (m *message) assertOwnsCalls() {
	if !invariant.Enabled {
		return
	}
	for _, cl := range m.calls {
		if cl != nil {
			state := cl.state.Load()
			invariant.Check(state == callSent || state == callAbandoned, "C4: an attempt is completed only once")
		}
	}
}

// fail ends the calls of a message that was sent and will get no response.
func (m *message) fail(cause error) {
	m.assertOwnsCalls()
	denial := accessError(cause)
	for _, cl := range m.calls {
		if cl == nil {
			continue
		}
		if denial != nil {
			cl.reject(denial)
		} else {
			cl.fail(ErrConnBroken, cause, true /* sent */)
		}
	}
	m.free()
}

// failQueued fails all calls that are not sent yet.
func (s *sender) failQueued(cause error) {
	s.mu.Lock()
	lists := make([]*call, 0, len(s.queues))
	for _, q := range s.queues {
		lists = append(lists, q.drain())
		q.inReadyQueues = false
	}
	s.readyQueues = s.readyQueues[:0]
	clear(s.heldBack[:])
	s.mu.Unlock()

	denial := accessError(cause)
	for _, list := range lists {
		if denial != nil {
			rejectCalls(list, denial)
		} else {
			failCalls(list, ErrNotSent, cause, false /* sent */)
		}
	}
}

// deliver distributes a response's results to the message's calls.
func (c *Cluster) deliver(m *message, resp *kvdpb.BatchResponse) {
	m.assertOwnsCalls()
	defer m.free()
	readsMatch := len(resp.Gets) == len(m.gets) && len(resp.Reads) == len(m.req.Reads)
	countsMatch := readsMatch && len(resp.Writes) == len(m.writes) && len(resp.Kept) == len(m.keepAlives)
	if resp.Error == nil && !countsMatch {
		resp.Error = &kvdpb.Error{
			Reason: kvdpb.Reason_REASON_INTERNAL,
			Message: fmt.Sprintf("sent %d writes, %d gets and %d leases, but received %d, %d and %d results",
				len(m.writes), len(m.gets)+len(m.req.Reads), len(m.keepAlives),
				len(resp.Writes), len(resp.Gets)+len(resp.Reads), len(resp.Kept)),
		}
	}

	if m.hasWrites() {
		m.seqSpace.mu.Lock()
	}
	for i, cl := range m.calls {
		if cl == nil {
			continue
		}

		m.copyResult(i, resp)
		finished := cl.response.nodeErr == nil && m.hasWrites() && cl.seqSpace == m.seqSpace
		callerWaiting := cl.endAttempt()
		if !callerWaiting {
			m.calls[i] = nil
		} else if finished {
			m.seqSpace.finish(cl.seq)
		}
	}
	if m.hasWrites() {
		m.seqSpace.mu.Unlock()
	}

	for _, cl := range m.calls {
		if cl != nil {
			cl.wakeCaller()
		}
	}
}

// copyResult copies the result of the message's i-th call from resp into that call.
func (m *message) copyResult(i int, resp *kvdpb.BatchResponse) {
	cl := m.calls[i]
	out := &cl.response
	switch {
	case resp.Error != nil:
		out.nodeErr = resp.Error
	case m.hasWrites():
		r := resp.Writes[i]
		out.Sum = r.Sum
		out.nodeErr = r.Error
		out.KV = r.Prev
		out.Revision = r.Revision
		out.Deleted = r.Deleted
		out.Txn = r.Txn
		out.Lock = r.Lock
	case cl.kind == opReads:
		out.reads = resp.Reads[m.readEnds[i]-len(cl.reads) : m.readEnds[i]]
	case len(m.keepAlives) > 0:
		r := resp.Kept[i]
		out.nodeErr = r.Error
		out.TTL = time.Duration(r.TtlMs) * time.Millisecond
		out.Granted = r.Granted
	default:
		r := resp.Gets[i]
		out.nodeErr = r.Error
		out.KV = r.Kv
		out.Revision = r.Revision
		out.Resolved = r.Resolved
		out.neededBytes = r.NeededBytes
	}

	out.header = resp.Header
	out.KnownRevision = resp.Header.GetRevision()
	out.Staleness = time.Duration(resp.Header.GetStalenessMs()) * time.Millisecond
}
