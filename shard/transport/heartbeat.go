package transport

import (
	"fmt"
	"math"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// heartbeatCall is one heartbeat of Raft that waits for its answer.
type heartbeatCall struct {
	done chan heartbeatResult // capacity 1
}

func (h *heartbeatCall) heartbeatDone(_ string, r heartbeatResult) { h.done <- r }

// sendHeartbeat sends a heartbeat of Raft with the next message to the replica's node.
func (r *Replica) sendHeartbeat(to remote, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	select {
	case <-r.done:
		return ErrReplicaClosed
	default:
	}
	h := &heartbeatCall{done: make(chan heartbeatResult, 1)}
	to.peer.heartbeats.requestHeartbeat(r, to, args.Term, true, uint32(args.ProtocolVersion), h)
	// In this order: either expediteHeartbeats finds the heartbeat pending, or this check sees the new entries.
	// During a transfer of leadership, Raft refuses writes while it waits for this answer.
	if !isHeartbeat(args) && (args.PrevLogEntry < r.newestEntry.Load() || r.transfers.Load() > 0) {
		to.peer.heartbeats.sendSoon()
	}
	select {
	case result := <-h.done:
		if result.err != nil {
			return result.err
		}
		*resp = raft.AppendEntriesResponse{Term: result.term, LastLog: result.lastLog, Success: result.success}
		return nil
	case <-to.peer.removed:
		return ErrClosed
	case <-r.done:
		return ErrReplicaClosed
	}
}

// handleHeartbeats answers a message with heartbeats and read rounds. One answer has the results of all those that need not
// wait for Raft's main goroutine (respondImmediately). The others are answered one by one (handleSlowHeartbeat).
func (t *Transport) handleHeartbeats(c *conn, id uint64, body []byte) error {
	var msg peerpb.Heartbeats
	if err := msg.UnmarshalVTUnsafe(body); err != nil {
		return err
	}
	if t.cfg.Clock != nil && msg.WallNs != 0 {
		t.cfg.Clock.ObserveIssued(msg.Issued)
	}
	t.cfg.Permissions.ObserveRevision(c.peer.node, msg.PermissionsRevision)
	all := make([]peerpb.HeartbeatResult, len(msg.Beats))
	results := make([]*peerpb.HeartbeatResult, 0, len(msg.Beats))
	var slow []*peerpb.HeartbeatResult
	for i, b := range msg.Beats {
		result := &all[i]
		result.Position = uint32(i)
		r := t.replica(b.Group)
		if r == nil {
			result.Failure = uint32(failureUnknownGroup)
		} else if !r.respondImmediately(c.peer, b, result, t.asOf(&msg, b)) {
			slow = append(slow, result)
			continue
		}
		results = append(results, result)
	}
	if len(results) > 0 || len(slow) == 0 {
		c.sendReply(id, t.heartbeatsReply(results...))
	}
	for _, result := range slow {
		b := msg.Beats[result.Position]
		t.handleSlowHeartbeat(c, id, b, result, t.asOf(&msg, b))
	}
	return nil
}

func (t *Transport) heartbeatsReply(results ...*peerpb.HeartbeatResult) *peerpb.HeartbeatsReply {
	reply := &peerpb.HeartbeatsReply{Results: results, Stamp: t.stamp(), PermissionsRevision: t.cfg.Permissions.Revision()}
	if t.cfg.Clock != nil {
		wall, issued := t.cfg.Clock.Reading()
		reply.WallNs, reply.Issued = wall.UnixNano(), issued
	}
	return reply
}

// stamp returns this node's time, which an answer to heartbeats carries. The leader returns it in its next message; see
// asOf.
func (t *Transport) stamp() uint64 { return uint64(time.Since(t.began)) + 1 }

// asOf returns a time on this node's clock: all commands that were committed before it are at or below the commit index in
// the heartbeat. The time is zero if that is unknown.
//
// The leader has read its commit index after it received the stamp that the message returns. So the result is the time of
// the stamp, minus the age of the leader's last proof that it leads. A delayed message therefore does not seem to be new,
// even if it was in the buffers of a paused process.
func (t *Transport) asOf(msg *peerpb.Heartbeats, b *peerpb.Heartbeat) time.Time {
	if msg.Echo == 0 || msg.Echo > t.stamp() || b.ProvedAgoNs > math.MaxInt64 {
		return time.Time{}
	}
	return t.began.Add(time.Duration(msg.Echo - 1)).Add(-time.Duration(b.ProvedAgoNs))
}

// respondImmediately answers a heartbeat in the goroutine that reads. It returns false if Raft's main goroutine has to handle the
// heartbeat. Raft's own fast path runs concurrently with that goroutine. So it is used only if the heartbeat changes nothing
// in Raft, and while the term cannot change; see terms.
func (r *Replica) respondImmediately(from *peer, b *peerpb.Heartbeat, result *peerpb.HeartbeatResult, asOf time.Time) bool {
	if !r.beginHandler() {
		result.Failure = uint32(failureGroupClosed)
		return true
	}
	defer r.activeHandlers.Done()
	if b.Raft {
		if !r.terms.keep() {
			return false
		}
		defer r.terms.release()
	}
	term, follower := r.cfg.TermAndRole()
	switch {
	case b.Term < term:
		result.Term = term // from a deposed leader; Raft would answer the same
		return true
	case b.Term > term || !follower:
		return false
	case b.Raft && b.Term != r.terms.stored.Load(): // Raft is changing its term
		return false
	case b.Raft:
		cb := r.heartbeat.Load()
		if cb == nil {
			return false
		}
		answer := make(chan raft.RPCResponse, 1)
		(*cb)(raft.RPC{Command: r.heartbeatRequest(from, b), RespChan: answer})
		select {
		case a := <-answer:
			r.finishHeartbeat(from, b, result, asOf, a.Response, a.Error)
		default: // Raft is shut down and does not answer
			result.Failure = uint32(failureGroupClosed)
		}
		return true
	default:
		// For a read round, this replica only has to be in the leader's term still.
		result.Term, result.Success = term, true
		r.cfg.OnHeartbeat(from.node, b.Term, b.Commit, asOf)
		return true
	}
}

// handleSlowHeartbeat passes a heartbeat to Raft's main goroutine, and answers it separately.
func (t *Transport) handleSlowHeartbeat(c *conn, id uint64, b *peerpb.Heartbeat, result *peerpb.HeartbeatResult, asOf time.Time) {
	reply := func() { c.sendReply(id, t.heartbeatsReply(result)) }
	r := t.replica(b.Group)
	if r == nil {
		result.Failure = uint32(failureUnknownGroup)
		reply()
		return
	}
	select {
	case r.slowHeartbeats <- struct{}{}:
	default:
		result.Failure = uint32(failureBusy)
		reply()
		return
	}
	c.wg.Go(func() {
		defer func() { <-r.slowHeartbeats }()
		resp, err := r.deliverOnce(raft.RPC{Command: r.heartbeatRequest(c.peer, b)}, t.cfg.Timing.HeartbeatResponse())
		r.finishHeartbeat(c.peer, b, result, asOf, resp, err)
		reply()
	})
}

func (r *Replica) heartbeatRequest(from *peer, b *peerpb.Heartbeat) *raft.AppendEntriesRequest {
	protocol := raft.ProtocolVersion(b.Protocol)
	if !b.Raft { // read rounds carry no version
		protocol = raft.ProtocolVersionMax
	}
	return &raft.AppendEntriesRequest{RPCHeader: r.requestHeader(from, b.From, protocol), Term: b.Term}
}

// finishHeartbeat sets the result of a heartbeat from Raft's answer.
func (r *Replica) finishHeartbeat(from *peer, b *peerpb.Heartbeat, result *peerpb.HeartbeatResult, asOf time.Time, resp any, err error) {
	a, ok := resp.(*raft.AppendEntriesResponse)
	if err == nil && !ok {
		err = fmt.Errorf("unexpected raft response %T", resp)
	}
	if err != nil {
		result.Failure = uint32(failureOf(err))
		return
	}
	result.Term, result.LastLog, result.Success = a.Term, a.LastLog, a.Success
	if a.Success {
		r.cfg.OnHeartbeat(from.node, b.Term, b.Commit, asOf)
	}
}
