package transport

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// errRedundantSnapshot stops Raft from installing a snapshot. The leader's retry succeeds without a transfer.
var errRedundantSnapshot = errors.New("the replica already has the snapshot's entries")

// snapshotReceive is a snapshot that arrives. The connection's reader puts chunks in, and
// Raft's main goroutine reads them, as an io.Reader.
type snapshotReceive struct {
	replica *Replica
	conn    *conn
	id      uint64

	lastIndex, lastTerm uint64 // the snapshot's last entry

	chunks chan []byte   // has the capacity of the window; closed after the last
	abort  chan struct{} // closed when the sender gives up
	ended  bool          // chunks or abort is closed; used by the connection's reader alone

	// Used by the goroutine that reads alone:
	current  []byte
	consumed int64
	err      error // returned by every later Read
	timer    *time.Timer
	drained  chan struct{} // closed at the end of the data
}

// handleSnapshot takes the frames of a transfer from the connection's reader.
func (t *Transport) handleSnapshot(c *conn, kd kind, id uint64, body []byte) error {
	if kd == kindSnapshot {
		return t.beginSnapshot(c, id, body)
	}

	c.mu.Lock()
	s := c.incoming[id]
	c.mu.Unlock()
	if s == nil || s.ended {
		return nil // it has failed, and the response is on its way to the sender
	}

	switch kd {
	case kindChunk:
		select {
		case s.chunks <- body:
		default:
			return fmt.Errorf("%w: snapshot exceeds its window", ErrCorruptFrame)
		}
	case kindChunkEnd:
		s.ended = true
		close(s.chunks)
	default:
		s.ended = true
		close(s.abort)
	}
	return nil
}

func (t *Transport) beginSnapshot(c *conn, id uint64, body []byte) error {
	var m peerpb.SnapshotBegin
	if err := m.UnmarshalVTUnsafe(bytes.Clone(body)); err != nil {
		return err
	}

	t.cfg.Permissions.ObserveRevision(c.peer.node, m.PermissionsRevision)
	r := t.replica(m.Group)
	switch {
	case r == nil:
		c.sendFailure(id, ErrUnknownReplica)
		return nil
	case m.LastLogTerm > m.Term: // as with appends; see hasNewerTerm
		c.sendFailure(id, ErrDeposed)
		return nil
	}

	s := &snapshotReceive{
		replica:   r,
		conn:      c,
		id:        id,
		lastIndex: m.LastLogIndex,
		lastTerm:  m.LastLogTerm,
		chunks:    make(chan []byte, snapshotWindow/chunkBytes+1),
		abort:     make(chan struct{}),
		drained:   make(chan struct{}),
	}

	c.mu.Lock()
	if c.incoming == nil {
		c.incoming = make(map[uint64]*snapshotReceive)
	}
	c.incoming[id] = s
	c.mu.Unlock()

	forget := func() {
		c.mu.Lock()
		delete(c.incoming, id)
		c.mu.Unlock()
	}
	started := c.goHandle(id, func() {
		defer forget()
		resp, err := s.install(&m)
		if err != nil {
			c.sendFailure(id, err)
			return
		}
		c.sendReply(id, resp)
	})
	if !started {
		forget()
	}
	return nil
}

// install passes the snapshot to Raft and waits until it is installed.
func (s *snapshotReceive) install(m *peerpb.SnapshotBegin) (*peerpb.SnapshotResponse, error) {
	if !s.replica.beginHandler() {
		return nil, ErrReplicaClosed
	}
	defer s.replica.activeHandlers.Done()

	// Raft would reject a deposed leader's snapshot only after reading it all.
	term, _ := s.replica.cfg.TermAndRole()
	if m.Term < term {
		return &peerpb.SnapshotResponse{Term: term}, nil
	}

	header := s.replica.requestHeader(s.conn.peer, m.From, raft.ProtocolVersion(m.Protocol))
	asAppend := &raft.AppendEntriesRequest{
		RPCHeader:         header,
		Term:              m.Term,
		PrevLogEntry:      m.LastLogIndex,
		PrevLogTerm:       m.LastLogTerm,
		LeaderCommitIndex: m.LastLogIndex,
	}
	if err := s.replica.cfg.CheckLog(asAppend, 0); err != nil {
		return nil, err
	}
	if s.isRedundant() {
		return &peerpb.SnapshotResponse{Term: term, Success: true}, nil
	}
	if err := s.replica.cfg.CheckSnapshotSpace(m.Size); err != nil {
		return nil, err
	}

	s.timer = time.NewTimer(snapshotStallTimeout)
	defer s.timer.Stop()
	respCh := make(chan raft.RPCResponse, 1)
	rpc := raft.RPC{
		Command: &raft.InstallSnapshotRequest{
			RPCHeader:          header,
			SnapshotVersion:    raft.SnapshotVersion(m.Version),
			Term:               m.Term,
			Leader:             header.ID,
			LastLogIndex:       m.LastLogIndex,
			LastLogTerm:        m.LastLogTerm,
			Configuration:      m.Configuration,
			ConfigurationIndex: m.ConfigurationIndex,
			Size:               m.Size,
		},
		Reader:   s,
		RespChan: respCh,
	}

	select {
	case s.replica.consumer <- rpc:
	case <-s.replica.done:
		return nil, ErrReplicaClosed
	case <-s.conn.ctx.Done():
		return nil, errAborted
	case <-time.After(appendTimeout):
		return nil, fmt.Errorf("raft is not accepting snapshots: %w", ErrTimeout)
	}

	result, err := s.awaitRaft(respCh)
	if err != nil {
		return nil, err
	}
	if result.Error != nil {
		return nil, result.Error
	}
	r, ok := result.Response.(*raft.InstallSnapshotResponse)
	if !ok {
		return nil, fmt.Errorf("unexpected raft response %T", result.Response)
	}
	return &peerpb.SnapshotResponse{Term: r.Term, Success: r.Success}, nil
}

// isRedundant reports whether the replica has the snapshot's last entry, and so all earlier ones. Raft must not install it
// then: it would forget later membership changes in the log, or go back to entries that the log no longer has.
func (s *snapshotReceive) isRedundant() bool { return s.replica.cfg.HasEntry(s.lastIndex, s.lastTerm) }

// awaitRaft waits for Raft's response. While data arrives, nextChunk enforces the timeout. After the last
// chunk, awaitRaft does, and reports progress to the sender until Raft has installed the snapshot.
func (s *snapshotReceive) awaitRaft(respCh <-chan raft.RPCResponse) (raft.RPCResponse, error) {
	var working <-chan time.Time
	var deadline <-chan time.Time
	drained := s.drained

	for {
		select {
		case result := <-respCh:
			return result, nil
		case <-s.replica.done:
			return raft.RPCResponse{}, ErrReplicaClosed
		case <-drained:
			drained = nil
			ticker := time.NewTicker(snapshotProgressInterval)
			defer ticker.Stop()
			limit := time.NewTimer(snapshotInstallTimeout)
			defer limit.Stop()
			working, deadline = ticker.C, limit.C
		case <-working:
			s.sendProgress()
		case <-deadline:
			return raft.RPCResponse{}, fmt.Errorf("install snapshot: %w", ErrTimeout)
		}
	}
}

// Read implements io.Reader for Raft's main goroutine.
func (s *snapshotReceive) Read(p []byte) (int, error) {
	if len(s.current) == 0 {
		if s.err == nil {
			s.err = s.nextChunk()
		}
		if s.err != nil {
			return 0, s.err
		}
	}
	n := copy(p, s.current)
	s.current = s.current[n:]
	s.consumed += int64(n)
	if len(s.current) == 0 {
		s.sendProgress()
	}
	return n, nil
}

// nextChunk waits for a chunk.
func (s *snapshotReceive) nextChunk() error {
	// Raft may have been storing entries when install checked. It stores none while it reads the snapshot.
	if s.consumed == 0 && s.isRedundant() {
		return errRedundantSnapshot
	}

	s.timer.Reset(snapshotStallTimeout)
	select {
	case chunk, ok := <-s.chunks:
		if !ok {
			close(s.drained)
			return io.EOF
		}
		s.current = chunk
		return nil
	case <-s.abort:
		return errAborted
	case <-s.conn.ctx.Done():
		return fmt.Errorf("%w: connection lost", errAborted)
	case <-s.replica.done:
		return ErrReplicaClosed
	case <-s.timer.C:
		return fmt.Errorf("snapshot stalled: %w", ErrTimeout)
	}
}

// sendProgress opens the sender's window.
func (s *snapshotReceive) sendProgress() {
	f, err := encode(kindProgress, &peerpb.SnapshotProgress{Consumed: s.consumed})
	if err != nil {
		return // impossible for a message this small; the sender's deadline covers it
	}
	_ = s.conn.sendFrame(s.id, f) // fails only with the connection
}
