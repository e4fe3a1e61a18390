package transport

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/internal/stack"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// handleRequest takes a request from the reader of an accepted connection. It
// must not block.
func (t *Transport) handleRequest(c *conn, h header, body []byte) {
	var err error
	switch h.kind {
	case kindAppend:
		err = t.handleAppend(c, h.id, body)
	case kindHeartbeats:
		err = t.handleHeartbeats(c, h.id, body)
	case kindVote, kindPreVote:
		err = t.handleVote(c, h.kind, h.id, body)
	case kindTimeoutNow:
		err = t.handleTimeoutNow(c, h.id, body)
	case kindCall:
		err = t.handleCall(c, h.id, body)
	case kindSnapshot, kindChunk, kindChunkEnd, kindChunkAbort:
		err = t.handleSnapshot(c, h.kind, h.id, body)
	default:
		err = fmt.Errorf("%w: kind %d", ErrCorruptFrame, h.kind)
	}

	if err != nil { // the checksum matched, so this is a bug in the peer
		c.fail(fmt.Errorf("request of kind %d: %w", h.kind, err))
	}
}

// inboundAppend is an append that waits for its replica's goroutine.
type inboundAppend struct {
	conn       *conn
	id         uint64
	receivedAt time.Time
	req        *raft.AppendEntriesRequest
	// prevAppendedAt is when the record before the first was appended; 0: not known.
	prevAppendedAt int64
}

func (t *Transport) handleAppend(c *conn, id uint64, body []byte) error {
	req := new(raft.AppendEntriesRequest)
	head, err := decodeAppend(body, req)
	if err != nil {
		return err
	}

	t.cfg.Permissions.ObserveRevision(c.peer.node, head.permissionsRevision) // first: data must not arrive before its permissions
	r := t.replica(head.receiver)
	switch {
	case r == nil:
		c.sendFailure(id, ErrUnknownReplica)
		return nil
	case hasNewerTerm(req): // checked at both ends
		c.sendFailure(id, ErrDeposed)
		return nil
	}

	req.RPCHeader = r.requestHeader(c.peer, head.senderNumber, req.ProtocolVersion)
	select {
	case r.appends <- inboundAppend{c, id, time.Now(), req, head.prevAppendedAt}:
	default:
		c.sendFailure(id, ErrBusy)
	}
	return nil
}

// appendLoop passes appends to Raft, one at a time, until the replica is closed.
func (r *Replica) appendLoop() {
	w := newRaftWaiter()
	defer w.timer.Stop()
	for {
		select {
		case a := <-r.appends:
			r.deliverAppend(w, a)
		case <-r.done:
			for { // reject appends that arrived before the replica was closed
				select {
				case a := <-r.appends:
					a.conn.sendFailure(a.id, ErrReplicaClosed)
				default:
					return
				}
			}
		}
	}
}

func (r *Replica) deliverAppend(w *raftWaiter, a inboundAppend) {
	if !r.beginHandler() {
		a.conn.sendFailure(a.id, ErrReplicaClosed)
		return
	}
	defer r.activeHandlers.Done()

	if err := r.cfg.CheckLog(a.req, a.prevAppendedAt); err != nil {
		a.conn.sendFailure(a.id, err)
		return
	}
	fits, spaceErr := r.cfg.CheckEntrySpace(a.req)
	if spaceErr != nil {
		keepFirst(a.req, fits)
	}

	deadline := time.Now().Add(appendTimeout)
	if len(a.req.Entries) > 0 {
		if err := r.awaitMemory(deadline); err != nil {
			a.conn.sendFailure(a.id, err)
			return
		}
	}

	resp, err := r.deliver(w, raft.RPC{Command: a.req}, time.Until(deadline))
	if err != nil {
		a.conn.sendFailure(a.id, err)
		return
	}
	appendResp, ok := resp.(*raft.AppendEntriesResponse)
	if !ok {
		a.conn.sendFailure(a.id, fmt.Errorf("unexpected raft response %T", resp))
		return
	}

	if spaceErr != nil && appendResp.Success { // the leader would count all entries that it has sent
		a.conn.sendFailure(a.id, spaceErr)
		return
	}
	a.conn.sendReply(a.id, &appendResponseEncoder{*appendResp, max(time.Since(a.receivedAt), time.Microsecond)})
}

// keepFirst shortens an append to its first n entries, which may be none. Raft still gets the commit index from it, and
// checks whether the logs match.
func keepFirst(a *raft.AppendEntriesRequest, n int) {
	last := a.PrevLogEntry
	a.Entries = a.Entries[:n]
	if n > 0 {
		last = a.Entries[n-1].Index
	}
	a.LeaderCommitIndex = min(a.LeaderCommitIndex, last) // see appendEncoder.commit
}

// awaitMemory waits until the memory budget has space for more entries.
func (r *Replica) awaitMemory(deadline time.Time) error {
	ctx, cancel := context.WithDeadline(r.ctx, deadline)
	defer cancel()
	if err := r.cfg.AwaitMemory(ctx); err != nil {
		if errors.Is(err, context.DeadlineExceeded) {
			return fmt.Errorf("wait for memory: %w", ErrTimeout)
		}
		return fmt.Errorf("wait for memory: %w", err)
	}
	return nil
}

// raftWaiter has a reusable channel and timer for a goroutine that waits for Raft's responses.
type raftWaiter struct {
	response chan raft.RPCResponse // capacity 1, so that Raft never blocks on it
	timer    *time.Timer
}

func newRaftWaiter() *raftWaiter {
	return &raftWaiter{response: make(chan raft.RPCResponse, 1), timer: time.NewTimer(time.Hour)}
}

// deliver passes a request to Raft's main goroutine and waits for the response. The caller has called beginHandler.
func (r *Replica) deliver(w *raftWaiter, rpc raft.RPC, timeout time.Duration) (any, error) {
	rpc.RespChan = w.response
	w.timer.Reset(timeout)
	select {
	case r.consumer <- rpc:
	case <-r.done:
		return nil, ErrReplicaClosed
	case <-w.timer.C:
		return nil, fmt.Errorf("raft is not accepting requests: %w", ErrTimeout)
	}

	select {
	case a := <-w.response:
		return a.Response, a.Error
	case <-r.done:
	case <-w.timer.C:
	}

	w.response = make(chan raft.RPCResponse, 1) // Raft may still send on the old channel
	select {
	case <-r.done:
		return nil, ErrReplicaClosed
	default:
		return nil, fmt.Errorf("raft is not responding: %w", ErrTimeout)
	}
}

// deliverOnce is deliver for callers that have not called beginHandler, and have no raftWaiter.
func (r *Replica) deliverOnce(rpc raft.RPC, timeout time.Duration) (any, error) {
	if !r.beginHandler() {
		return nil, ErrReplicaClosed
	}
	defer r.activeHandlers.Done()
	w := newRaftWaiter()
	defer w.timer.Stop()
	return r.deliver(w, rpc, timeout)
}

func (t *Transport) handleTimeoutNow(c *conn, id uint64, body []byte) error {
	var m peerpb.TimeoutNowRequest
	if err := m.UnmarshalVTUnsafe(body); err != nil {
		return err
	}
	r := t.replica(m.Group)
	if r == nil {
		c.sendFailure(id, ErrUnknownReplica)
		return nil
	}
	header := r.requestHeader(c.peer, m.From, raft.ProtocolVersion(m.Protocol))
	c.goHandle(id, func() {
		if err := r.campaign(header, campaignTimeout); err != nil {
			c.sendFailure(id, err)
			return
		}
		c.sendReply(id, &peerpb.TimeoutNowResponse{})
	})
	return nil
}

func (t *Transport) handleCall(c *conn, id uint64, body []byte) error {
	var m peerpb.CallRequest
	if err := m.UnmarshalVTUnsafe(body); err != nil {
		return err
	}
	var h *Handler
	if m.Method < uint32(len(t.handlers)) {
		h = t.handlers[m.Method].Load()
	}
	c.serveCall(id, &m, h)
	return nil
}

// serveCall runs the handler of a call in a goroutine, and sends its response.
func (c *conn) serveCall(id uint64, m *peerpb.CallRequest, h *Handler) {
	if h == nil {
		c.sendFailure(id, ErrUnknownMethod)
		return
	}

	slots := c.calls[m.Method]
	if slots == nil {
		slots = make(chan struct{}, maxCalls)
		c.calls[m.Method] = slots
	}

	timeout := min(time.Duration(m.TimeoutMs)*time.Millisecond, maxCallTimeout)
	c.goIn(slots, id, func() {
		stack.Grow()
		ctx, cancel := context.WithTimeout(c.ctx, timeout)
		defer cancel()
		resp, err := (*h)(ctx, c.peer.node, m.Body)
		if err != nil {
			c.sendFailure(id, err)
			return
		}
		c.sendReply(id, &peerpb.CallResponse{Body: resp})
	})
}

// maxCallTimeout bounds how long a handler works for a caller.
const maxCallTimeout = 10 * time.Minute
