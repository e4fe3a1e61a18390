package cluster

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// RoutingTable is the routing table that the client derives from a cluster map. It is immutable.
type RoutingTable struct {
	clusterMap      *kvdpb.ClusterMap
	clusterHash     uint64 // hash of the cluster id, for request headers
	layoutSum       uint64 // sum of the layouts of all shards, for request headers
	ClusterEra      uint32 // see Cluster.Era
	ownersHash      uint64 // see kvdpb.GetMapResponse; 0 if unknown
	shards          map[uint32]*Shard
	Nodes           map[string]*Node
	owners          []slotOwner
	ShardBySlot     *[slot.Count]uint16  // index into owners, in a quarter of the space of a pointer; see Owner
	ShardsWithSlots []*Shard             // shards that own slots, sorted by ID
	SlotsByShard    map[*Shard]*slot.Set // has an entry for each of ShardsWithSlots
	slotMoves       []slotMove
}

// slotOwner is a shard to which the map assigns slots.
type slotOwner struct {
	id    uint32
	shard *Shard // nil if the map does not list it
}

// Owner returns the shard that owns a slot, or nil if it is unknown.
func (t *RoutingTable) Owner(s uint16) *Shard { return t.owners[t.ShardBySlot[s]].shard }

// ownerIDs returns the ID of each slot's owner, as in kvdpb.GetMapResponse.
func (t *RoutingTable) ownerIDs() []uint32 {
	ids := make([]uint32, slot.Count)
	for s, index := range t.ShardBySlot {
		ids[s] = t.owners[index].id
	}
	return ids
}

// IsMoveSource reports whether slots are moving away from a shard. If so, the map may assign it slots that arrived after
// its LayoutRevision, which advances only when all of its slots match.
func (t *RoutingTable) IsMoveSource(sh *Shard) bool {
	return slices.ContainsFunc(t.slotMoves, func(m slotMove) bool { return m.from.ID == sh.ID })
}

// LeaderOf returns the ID of the shard's last known leader, or "" if there is none.
func (c *Cluster) LeaderOf(shard uint32) string {
	t := c.table.Load()
	if t == nil || t.shards[shard] == nil {
		return ""
	}
	if leader := t.shards[shard].leader.Load(); leader != nil {
		return leader.Node.id
	}
	return ""
}

// Replica is a shard's replica on a node, with the queues of calls to it.
type Replica struct {
	Node  *Node
	shard *Shard
	// queues caches the root Cluster's queues by kind. Each is created on first use, because most are never needed. The
	// node's mutex guards them.
	queues [queueKindCount]*batchQueue
}

// queueKind returns the kind of queue to which the call belongs.
func (cl *call) queueKind() queueKind {
	switch {
	case cl.blockedByTxn && cl.isWrite():
		return queueWritesBlockedByTxn
	case cl.blockedByTxn:
		return queueGetsBlockedByTxn
	case cl.kind == opReads:
		return readsQueueKind(cl.reads)
	case cl.mayTakeLong:
		return queueTxns
	case cl.isWrite():
		return queueWrites
	case cl.allowStale:
		return queueStaleGets
	case cl.kind == opKeepAlive:
		return queueKeepAlive
	case cl.get.Revision != 0:
		return queueGetsAtRevision
	default:
		return queueGets
	}
}

func readsQueueKind(reads []*ShardRead) queueKind {
	onOtherShard := func(read *ShardRead) bool { return read.Shard.ID != reads[0].Shard.ID }
	switch {
	case slices.ContainsFunc(reads, onOtherShard):
		return queueSlowReads
	case len(reads) > 1 || reads[0].Request.Revision != 0:
		return queueReadsAtRevision
	default:
		return queueReads
	}
}

// Shard is a shard as of one cluster map. A multi-key operation uses the same Shard values throughout, and nodes reject it
// if slots have moved in the meantime (see ErrSlotsMoved).
type Shard struct {
	ID             uint32
	ClusterEra     uint32 // era of the tables that contain this shard
	LayoutRevision uint64 // revision at which its slots last changed (see kvdpb.Shard)
	*routing
}

// ForSlot returns a copy of the shard for single-slot operations, which are unaffected by moves of other slots.
func (s *Shard) ForSlot() *Shard {
	return &Shard{
		ID:             s.ID,
		ClusterEra:     s.ClusterEra,
		LayoutRevision: kvdpb.SingleSlotLayout,
		routing:        s.routing,
	}
}

// routing holds the client's mutable state for a shard. It survives changes to the shard's slots and to the routing table.
//
// It tracks the leader twice. leader is a guess at where to send the next attempt: a redirect sets it, and a single failure
// can clear it. reportedLeader comes only from GetMap responses, and never goes back to an earlier Raft term. Only that
// stronger evidence makes the sweep abort attempts that are in flight at another node (see otherLeaderTick).
type routing struct {
	replicas        atomic.Pointer[[]*Replica]
	leader          atomic.Pointer[Replica] // nil if unknown
	nextLeaderIndex atomic.Uint32           // replica to try next while the leader is unknown
	nextReadIndex   atomic.Uint32           // replica to try next for stale reads
	reportedLeader  atomic.Pointer[Node]    // the leader with the highest term that a node has reported; nil if unknown
	reportedTick    atomic.Uint32           // tick of the last report of reportedLeader
	seenChange      atomic.Uint64           // see SeenChange
	readMark        atomic.Pointer[ReadMark]
	outage          outageQueue
	used            atomic.Bool // since the last idle check
	usage           uint8       // used as of the last eight idle checks, one bit each; only idleLoop accesses it

	mu       sync.Mutex // guards the fields below
	term     uint64     // term of reportedLeader
	seqSpace *seqSpace
}

// currentSeqSpace returns the sequence space for writes that are sent for the first time.
func (s *routing) currentSeqSpace() *seqSpace {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.seqSpace == nil {
		s.seqSpace = newSeqSpace()
	}

	s.seqSpace.mu.Lock()
	replace := s.seqSpace.needsReplacement()
	s.seqSpace.mu.Unlock()
	if replace {
		s.seqSpace = newReplacementSpace()
	}
	return s.seqSpace
}

// PickReplica returns the leader or, if it is unknown or avoided, the next replica in round-robin order. It returns nil if
// no replica has a known address.
func (s *routing) PickReplica() *Replica {
	if l := s.leader.Load(); l != nil && !l.Node.avoided() {
		return l
	}
	return s.pickInTurn(s.nextLeaderIndex.Load())
}

// pickForRead returns the replica for a stale read, or nil if no replica has a known address.
func (s *routing) pickForRead() *Replica { return s.pickInTurn(s.nextReadIndex.Load()) }

// pickInTurn returns the first replica at or after index turn that is not avoided. If all are avoided, it returns the
// replica at that index.
func (s *routing) pickInTurn(turn uint32) *Replica {
	replicas := *s.replicas.Load()
	if len(replicas) == 0 {
		return nil
	}
	for i := range replicas {
		r := replicas[(int(turn)+i)%len(replicas)]
		if !r.Node.avoided() {
			return r
		}
	}
	return replicas[int(turn)%len(replicas)]
}

// forgetLeader records that rep did not respond as the leader.
func (s *routing) forgetLeader(rep *Replica) {
	leader := s.leader.Load()
	if leader != nil && leader.Node != rep.Node {
		return
	}

	// Advance the round-robin index, skipping rep.
	turn := s.nextLeaderIndex.Add(1)
	if next := s.pickInTurn(turn); next != nil && next.Node == rep.Node {
		s.nextLeaderIndex.Add(1)
	}
	if leader != nil {
		s.leader.CompareAndSwap(leader, nil)
	}
}

// recordLeader records a report, received at tick, that n leads the shard in term. It reports whether the term is new.
func (s *Shard) recordLeader(n *Node, term uint64, tick uint32) bool {
	s.mu.Lock()
	if term < s.term {
		s.mu.Unlock()
		return false
	}
	newer := term > s.term
	s.term = term
	n.path.namedLeader.Store(true)
	s.reportedLeader.Store(n)
	s.reportedTick.Store(tick)
	s.mu.Unlock()

	if newer || s.leader.Load() == nil {
		s.setLeader(n)
	}
	return newer
}

// otherLeaderTick returns the tick of the latest leader report if it named a node other than n, and 0 otherwise.
func (s *routing) otherLeaderTick(n *Node) uint32 {
	tick := s.reportedTick.Load() // load this first, because recordLeader stores it last
	if leader := s.reportedLeader.Load(); leader == nil || leader == n {
		return 0
	}
	return tick
}

// setLeader makes n the leader for the next calls, because another node has reported it.
func (s *Shard) setLeader(n *Node) {
	n.path.namedLeader.Store(true)
	if l := s.leader.Load(); l == nil || l.Node != n {
		s.leader.Store(s.replicaOn(n))
	}
}

// replicaOn returns the shard's replica on a node.
func (s *Shard) replicaOn(n *Node) *Replica {
	for _, r := range *s.replicas.Load() {
		if r.Node == n {
			return r
		}
	}
	return n.newReplica(s)
}
