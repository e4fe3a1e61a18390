package transport

import (
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/member"
)

// SendingLog is the log store that a leader's Raft writes to. It sends new entries to the followers before writing them
// locally, so that the leader and its followers write in parallel (Ongaro's thesis, 10.2.1). This needs no change to Raft:
//
//  1. The leader's Raft calls StoreLogs, which sends the entries to each follower whose log ends right before them
//     (sendEarly), sends delayed heartbeats that would hold up step 2 (expediteHeartbeats), and then writes to disk.
//  2. Once they are on disk, Raft counts itself, and calls Replica.AppendEntries to
//     have them sent to each follower.
//  3. If the entries were sent already (earlyAppends.takeMatching), AppendEntries only waits for the
//     follower's response to the early append (awaitEarly).
//
// This is safe because an early append is a normal append of the leader's term. If the leader fails before its own write is
// done, the followers are in the same state as after a crash of a leader that had just sent the entries. If an early append
// is not what Raft requests later, or its response was lost, AppendEntries resends the entries. Followers accept entries
// that they already have.
type SendingLog struct {
	raft.LogStore
	Replica *Replica
	Raft    *atomic.Pointer[raft.Raft] // points to nil until Raft runs
}

// StoreLogs implements raft.LogStore.
func (l SendingLog) StoreLogs(entries []*raft.Log) error {
	// Raft's main goroutine calls this, so Raft cannot change its state meanwhile.
	if ra := l.Raft.Load(); ra != nil && ra.State() == raft.Leader {
		l.Replica.sendEarly(entries, ra.CommitIndex())
		l.Replica.expediteHeartbeats(entries[len(entries)-1].Index)
		for _, e := range entries {
			if e.Type == raft.LogConfiguration {
				l.Replica.keepMembers(e)
			}
		}
	}
	return l.LogStore.StoreLogs(entries)
}

// FirstIndex implements raft.LogStore. It always returns 0, "no first entry", which is enough for Raft to trim the log. With
// the true index, the Raft of each leader would read the oldest entry every 10 s, for a metric that kvd does not
// export. The goroutine that computes this metric continues after Shutdown, and might read from a closed log.
func (SendingLog) FirstIndex() (uint64, error) { return 0, nil }

// earlyAppends holds, for each follower, the last append that was sent before Raft requested it.
type earlyAppends struct {
	mu         sync.Mutex              // guards byFollower
	byFollower map[string]*earlyAppend // by id
}

// earlyAppend is an append to one follower.
type earlyAppend struct {
	conn *conn
	id   uint64
	args raft.AppendEntriesRequest
	sent time.Time
	size int           // message size in bytes
	done chan struct{} // closed when the fields below are set
	took time.Duration // time until the response arrived
	body []byte
	err  error
}

// sendEarly sends entries to all followers whose logs end right before them. It does not wait: if a follower's connection is
// busy, Raft sends them later.
func (r *Replica) sendEarly(entries []*raft.Log, commit uint64) {
	if !r.cfg.Healthy() {
		return
	}
	for _, f := range r.followers.withLogEnd(entries[0].Term, entries[0].Index-1) {
		r.sendEarlyTo(f, entries, commit)
	}
}

func (r *Replica) sendEarlyTo(to follower, entries []*raft.Log, commit uint64) {
	early := &earlyAppend{
		conn: to.conn,
		sent: time.Now(),
		done: make(chan struct{}),
		args: raft.AppendEntriesRequest{
			RPCHeader:         raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax},
			Term:              to.term,
			PrevLogEntry:      to.last,
			PrevLogTerm:       to.lastTerm,
			Entries:           entries,
			LeaderCommitIndex: commit,
		},
	}

	receiver := member.PackAddress(r.cfg.ShardID, member.Parse(to.id).Number)
	m := newAppendEncoder(receiver, r.cfg.Number, &early.args)
	m.permissionsRevision = r.transport.cfg.Permissions.Revision()
	size := m.SizeVT() + headerBytes
	early.size = size
	if !to.conn.tryReserve(size) {
		return
	}

	fr, err := encode(kindAppend, m)
	if err != nil {
		to.conn.releaseQueue(size)
		return
	}
	fr.reserved = size

	var once sync.Once // the connection may break while the response is being delivered
	cl := &call{onReply: func(k kind, body []byte, err error) (last bool) {
		once.Do(func() {
			if k == kindFailure && err == nil {
				err = decodeFailure(to.conn.peer.node, body)
			}
			early.took = time.Since(early.sent)
			early.body = append([]byte(nil), body...)
			early.err = err
			if err == nil {
				// awaitEarly reports a response that cannot be decoded.
				peerTime, _ := decodeAppendResponse(body, new(raft.AppendEntriesResponse))
				to.conn.peer.recordWrite(early.took, peerTime)
			}
			close(early.done)
		})
		return true
	}}

	r.earlyAppends.mu.Lock()
	defer r.earlyAppends.mu.Unlock()
	early.id, err = to.conn.sendRequest(cl, fr)
	if err != nil {
		return
	}
	if r.earlyAppends.byFollower == nil {
		r.earlyAppends.byFollower = make(map[string]*earlyAppend)
	}
	r.earlyAppends.byFollower[to.id] = early
}

// keepMembers drops the state of followers that are not in the new configuration. The configuration entry, which was just
// sent, is the last entry that they receive.
func (r *Replica) keepMembers(configuration *raft.Log) {
	members := make(map[string]bool)
	for _, s := range raft.DecodeConfiguration(configuration.Data).Servers {
		members[string(s.ID)] = true
	}
	r.followers.keepMembers(members, configuration.Term)

	r.earlyAppends.mu.Lock()
	defer r.earlyAppends.mu.Unlock()
	maps.DeleteFunc(r.earlyAppends.byFollower, func(id string, _ *earlyAppend) bool { return !members[id] })
	r.snapshots.Range(func(id, _ any) bool {
		if !members[id.(string)] {
			r.snapshots.Delete(id)
		}
		return true
	})
}

// takeMatching returns the early append with the entries of args, or nil if they have to be sent. A second call for the
// same entries returns nil, because Raft only repeats a request that has failed.
func (s *earlyAppends) takeMatching(id string, args *raft.AppendEntriesRequest) *earlyAppend {
	if len(args.Entries) == 0 {
		return nil
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	a := s.byFollower[id]
	if a == nil {
		return nil
	}
	delete(s.byFollower, id)

	sameStart := a.args.PrevLogEntry == args.PrevLogEntry && a.args.PrevLogTerm == args.PrevLogTerm
	isPrefix := sameStart && len(a.args.Entries) <= len(args.Entries)
	if a.args.Term != args.Term || !isPrefix {
		return nil
	}
	return a
}

// awaitEarly waits for the response to an early append, and truncates args.Entries to the entries that it carried.
// slowPart tells whether the disk or the network dominated the latency.
func (r *Replica) awaitEarly(
	early *earlyAppend, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) (slowPart string, err error) {
	select {
	case <-early.done:
	default:
		timer := time.NewTimer(appendTimeout + transferTime(early.size))
		defer timer.Stop()
		select {
		case <-early.done:
		case <-r.done:
			return "", ErrReplicaClosed
		case <-timer.C:
			early.conn.dropRequest(early.id)
			return "", fmt.Errorf("node %s: %w", early.conn.peer.node, ErrTimeout)
		}
	}
	if early.err != nil {
		return "", early.err
	}

	args.Entries = args.Entries[:len(early.args.Entries)]
	peerTime, err := decodeAppendResponse(early.body, resp)
	return slowerPart(early.took, peerTime), err
}
