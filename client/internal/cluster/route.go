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
	ClusterEra      uint32 // see Cluster.ReplacementCount
	slotOwners      *[slot.Count]uint32
	ownersHash      uint64 // see kvdpb.GetMapResponse; 0 if unknown
	shards          map[uint32]*Shard
	Nodes           map[string]*Node
	ShardBySlot     *[slot.Count]*Shard  // owner of each slot; nil if unknown
	ShardsWithSlots []*Shard             // shards that own slots, by id
	SlotsByShard    map[*Shard]*slot.Set // has an entry for each of ShardsWithSlots
	slotMoves       []slotMove
}

// IsMoveSource reports whether slots are moving away from a shard. If so, the map may give the shard slots that arrived after
// its LayoutRevision, which rises only when all of its slots match.
func (t *RoutingTable) IsMoveSource(sh *Shard) bool {
	return slices.ContainsFunc(t.slotMoves, func(m slotMove) bool { return m.from.ID == sh.ID })
}

// LeaderOf returns the node that leads a shard, as far as the client knows, or "".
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
	Node      *Node
	writes    *batchQueue
	txns      *batchQueue
	gets      *batchQueue
	staleGets *batchQueue
	keepAlive *batchQueue

	getsAtRevision *batchQueue
	reads          *batchQueue
	slowReads      *batchQueue

	writesBlockedByTxn, getsBlockedByTxn *batchQueue
}

// queueFor returns the queue to which the call belongs.
func (s *Replica) queueFor(cl *call) *batchQueue {
	switch {
	case cl.blockedByTxn && cl.isWrite():
		return s.writesBlockedByTxn
	case cl.blockedByTxn:
		return s.getsBlockedByTxn
	case cl.kind == opReads && (len(cl.reads) > 1 || cl.reads[0].Request.Revision != 0):
		return s.slowReads
	case cl.kind == opReads:
		return s.reads
	case cl.mayTakeLong:
		return s.txns
	case cl.isWrite():
		return s.writes
	case cl.allowStale:
		return s.staleGets
	case cl.kind == opKeepAlive:
		return s.keepAlive
	case cl.get.Revision != 0:
		return s.getsAtRevision
	default:
		return s.gets
	}
}

// Shard is a shard with its slots as of one map. An operation on many keys uses the same Shard values until it ends.
// If slots have moved since, nodes reject it (see ErrSlotsMoved).
type Shard struct {
	ID             uint32
	ClusterEra     uint32 // era of the tables that contain this shard
	LayoutRevision uint64 // revision at which its slots last changed (see kvdpb.Shard)
	*routing
}

// ForSlot returns the shard for operations within one of its slots, which other slots do not affect.
func (s *Shard) ForSlot() *Shard {
	return &Shard{ID: s.ID, ClusterEra: s.ClusterEra, LayoutRevision: kvdpb.SingleSlotLayout, routing: s.routing}
}

// routing is what the client has learned about the replicas of a shard. It outlives changes of the shard's slots and
// of the table.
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
	if s.seqSpace != nil {
		s.seqSpace.mu.Lock()
		full := s.seqSpace.full()
		s.seqSpace.mu.Unlock()
		if !full {
			return s.seqSpace
		}
	}
	s.seqSpace = newSeqSpace()
	return s.seqSpace
}

// PickReplica returns the replica for the next call: the leader, or if that is unknown or avoided, one replica after
// another. It returns nil if no replica has a known address.
func (s *routing) PickReplica() *Replica {
	if l := s.leader.Load(); l != nil && !l.Node.avoided() {
		return l
	}
	return s.pickInTurn(s.nextLeaderIndex.Load())
}

// pickForRead returns the replica for a stale read, or nil if no replica has a known address.
func (s *routing) pickForRead() *Replica { return s.pickInTurn(s.nextReadIndex.Load()) }

// pickInTurn returns the first replica that is not avoided, counted from turn. If all are avoided, it returns the replica
// whose turn it is.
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
	if l := s.leader.Load(); l == nil || l.Node == rep.Node {
		if next := s.pickInTurn(s.nextLeaderIndex.Add(1)); next != nil && next.Node == rep.Node {
			s.nextLeaderIndex.Add(1)
		}
		if l != nil {
			s.leader.CompareAndSwap(l, nil)
		}
	}
}

// recordLeader records the leader and its term that a node has reported at the given tick, and reports whether the term is new.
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
		s.setLeader(n) // not under mu: setLeader may lock a node's mutex, which is locked before mu elsewhere
	}
	return newer
}

// otherLeaderTick returns the last tick at which a node has reported that another node than n leads the shard, or 0 if
// none has.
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
