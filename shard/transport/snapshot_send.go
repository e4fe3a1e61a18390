package transport

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/peerpb"
)

const (
	// chunkBytes is the size of one piece of a snapshot.
	chunkBytes = 256 << 10
	// snapshotWindow is the flow control window. It limits the bytes that are sent but not yet consumed, and therefore the
	// receiver's memory use.
	snapshotWindow = 2 << 20
	// snapshotStallTimeout limits how long a transfer may make no progress. There is no overall deadline, because snapshots
	// may be large.
	snapshotStallTimeout = 30 * time.Second
	// snapshotInstallTimeout bounds the receiver's work after the last byte.
	snapshotInstallTimeout = 5 * time.Minute
	// snapshotProgressInterval is how often the receiver reports progress during that work.
	snapshotProgressInterval = 5 * time.Second
)

// errAborted ends a transfer on the receiving side.
var errAborted = errors.New("the sender aborted the snapshot")

// snapshotSend is an outgoing snapshot transfer. All of its frames have the same request id:
//
//	leader                follower
//	kindSnapshot   ->
//	kindChunk ...  ->                    at most snapshotWindow bytes beyond those consumed
//	               <-     kindProgress   after each chunk that Raft has consumed
//	kindChunkEnd   ->
//	               <-     kindProgress   periodically, while Raft installs the snapshot
//	               <-     kindReply or kindFailure
//
// The final response may come at any time, for example if the follower does not need the snapshot. A leader that gives up
// before then sends kindChunkAbort.
type snapshotSend struct {
	node   string
	term   uint64 // the sender's term
	index  uint64 // index of the snapshot's last entry
	size   int64
	change chan struct{} // capacity 1; signals progress or completion

	mu        sync.Mutex // guards the fields below
	ended     bool       // sendSnapshot has returned
	consumed  int64
	responded bool // the final response has arrived, or the transfer has failed
	response  *peerpb.SnapshotResponse
	err       error
}

// sendSnapshot streams data to the peer and waits until it is installed.
func (r *Replica) sendSnapshot(to remote, args *raft.InstallSnapshotRequest, data io.Reader) (*peerpb.SnapshotResponse, error) {
	s := &snapshotSend{
		node:   to.peer.node,
		term:   args.Term,
		index:  args.LastLogIndex,
		size:   args.Size,
		change: make(chan struct{}, 1),
	}
	r.snapshots.Store(to.id, s)
	defer s.markEnded()

	timer := time.NewTimer(snapshotStallTimeout)
	defer timer.Stop()
	c, err := to.peer.link(classSnapshot).awaitConn(r.done, timer)
	if errors.Is(err, errStopped) {
		return nil, ErrReplicaClosed
	}
	if err != nil {
		return nil, err
	}

	f, err := encode(kindSnapshot, &peerpb.SnapshotBegin{
		Group:               to.address,
		From:                r.cfg.Number,
		Protocol:            uint32(args.ProtocolVersion),
		Version:             uint32(args.SnapshotVersion),
		Term:                args.Term,
		LastLogIndex:        args.LastLogIndex,
		LastLogTerm:         args.LastLogTerm,
		Configuration:       args.Configuration,
		ConfigurationIndex:  args.ConfigurationIndex,
		Size:                args.Size,
		PermissionsRevision: r.transport.cfg.Permissions.Revision(), // see Permissions
	})
	if err != nil {
		return nil, err
	}
	id, err := c.sendRequest(&call{onReply: s.onReply}, f)
	if err != nil {
		return nil, err
	}

	resp, err := s.stream(r, c, id, timer, data)
	if err != nil && c.dropRequest(id) {
		_ = c.sendFrame(id, newFrame(kindChunkAbort, 0 /* size */)) // only fails on a broken connection
	}
	return resp, err
}

func (s *snapshotSend) markEnded() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
}

// lastSnapshot returns the last snapshot that was sent to a replica in term; nil if none was.
func (r *Replica) lastSnapshot(id string, term uint64) *snapshotSend {
	found, _ := r.snapshots.Load(id)
	if s, ok := found.(*snapshotSend); ok && s.term == term {
		return s
	}
	return nil
}

// SnapshotOnItsWay returns the index of the last entry in the snapshot that is being sent to a
// replica; ok is false if none is.
func (r *Replica) SnapshotOnItsWay(id string, term uint64) (index uint64, ok bool) {
	s := r.lastSnapshot(id, term)
	if s == nil {
		return 0, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.index, !s.ended
}

// UnsentSnapshot returns how many bytes of the last snapshot in a term the replica has not received
// yet; ok is false if none was sent.
func (r *Replica) UnsentSnapshot(id string, term uint64) (bytes int64, ok bool) {
	s := r.lastSnapshot(id, term)
	if s == nil {
		return 0, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.size - s.consumed, true
}

// stream sends the chunks as the window allows.
func (s *snapshotSend) stream(r *Replica, c *conn, id uint64, timer *time.Timer, data io.Reader) (*peerpb.SnapshotResponse, error) {
	var sent int64
	for {
		chunk := newFrame(kindChunk, chunkBytes)
		n, err := io.ReadFull(data, chunk.buf[headerBytes:headerBytes+chunkBytes])
		chunk.buf = chunk.buf[:headerBytes+n]
		atEOF := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		if err != nil && !atEOF {
			chunk.free()
			return nil, fmt.Errorf("read snapshot: %w", err)
		}

		if n > 0 {
			sent += int64(n)
			// The window already bounds how many chunks are in the send queue, so they do not count
			// against maxQueueBytes.
			if resp, err := s.awaitConsumed(r, c, timer, sent-snapshotWindow); resp != nil || err != nil {
				chunk.free()
				return resp, err
			}
			if err := c.sendFrame(id, chunk); err != nil {
				return nil, err
			}
		} else {
			chunk.free()
		}
		if atEOF {
			break
		}
	}

	if err := c.sendFrame(id, newFrame(kindChunkEnd, 0 /* size */)); err != nil {
		return nil, err
	}
	// The receiver never consumes this much, so this waits for its final response.
	return s.awaitConsumed(r, c, timer, sent+1)
}

// awaitConsumed waits until the peer has consumed want bytes or has sent its final response. It returns that response, or
// nil if there is none yet. Each progress report renews the deadline.
func (s *snapshotSend) awaitConsumed(r *Replica, c *conn, timer *time.Timer, want int64) (*peerpb.SnapshotResponse, error) {
	for {
		s.mu.Lock()
		have := s.consumed
		responded, resp, err := s.responded, s.response, s.err
		s.mu.Unlock()
		if responded || have >= want {
			return resp, err
		}

		select {
		case <-s.change:
			timer.Reset(snapshotStallTimeout)
		case <-timer.C:
			return nil, fmt.Errorf("snapshot to node %s stalled: %w", s.node, ErrTimeout)
		case <-r.done:
			return nil, ErrReplicaClosed
		case <-c.ctx.Done():
			// onReply is about to set the reason.
			select {
			case <-s.change:
			case <-timer.C:
			}
		}
	}
}

// onReply handles the peer's progress reports and its final response.
func (s *snapshotSend) onReply(k kind, body []byte, err error) (last bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.responded {
		return true
	}

	switch {
	case err != nil:
		s.responded = true
		s.err = err
	case k == kindFailure:
		s.responded = true
		s.err = decodeFailure(s.node, body)
	case k == kindProgress:
		var m peerpb.SnapshotProgress
		if err := m.UnmarshalVTUnsafe(body); err != nil {
			s.responded = true
			s.err = err
		}
		s.consumed = max(s.consumed, m.Consumed)
	default:
		s.response = new(peerpb.SnapshotResponse)
		s.responded = true
		s.err = s.response.UnmarshalVTUnsafe(body)
	}

	notify.Wake(s.change)
	return s.responded
}
