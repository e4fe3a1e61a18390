package planner

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
)

const (
	metaShard uint32 = 0
	// offlineAfter is the time without reports after which a node counts as offline: it gets no replicas, and other
	// nodes are preferred as leaders. A restart takes less.
	offlineAfter = time.Minute
	// defaultReplicas is the replica count used when the policy does not specify one.
	defaultReplicas = 3
)

// cluster combines the cluster map with the reports of nodes and leaders. A plan modifies it, and toMap then returns
// the new cluster map.
//
// The map says which replicas a shard should have, and its leader's report says which ones the Raft group has. The planner
// changes only the map, and the leader follows it (see NextStep). So a voter passes through these states:
//
//  1. Joining: it is in the map, but the group lacks it or has not promoted it yet.
//  2. Voting: the map and the group agree.
//  3. Leaving: the map marks it for removal, but the group may still have it.
//
// A shard is settled if none of its members is joining or leaving.
type cluster struct {
	facts              Facts
	nodes              []*node
	byName             map[string]*node
	shards             []*shard // the meta shard first
	byID               map[uint32]*shard
	slots              slotPlan
	lastReplica        uint64    // highest number that any replica was given
	targetZones        [][]*node // nodes that accept new replicas, grouped by zone, see sortTargets
	wantedReplicas     int       // how many replicas each shard should have
	unfinishedReplicas int       // new replicas that do not have their data or vote yet
	outage             bool      // set if at least half of the nodes are offline
	// loadsIncomplete is set while the loads of only some shards are known. The others count as average.
	loadsIncomplete bool
	repairing       bool // replicas of offline nodes are being replaced
}

// node is the planner's view of a node.
type node struct {
	name         string
	index        int              // position in cluster.nodes
	desiredState kvdpb.Wish_State // state requested by an operator
	hasReported  bool             // the node has reported
	offline      bool             // the last report is older than offlineAfter
	seenByPeers  bool             // another node receives messages from this one
	metaReplica  uint64           // number of the node's newest replica of the meta shard
	// firstReplica is the number of the first replica on the node's present disk. Replicas with lower numbers were lost
	// with an earlier disk.
	firstReplica uint64
	hasMap       bool         // the node's replica of the meta shard has caught up, so the node has the cluster map
	replicaCount int          // replicas that the node should have, excluding the meta shard
	replicaBytes float64      // size of these replicas
	leaderLoad   float64      // load of the shards of which the node is the preferred leader
	leaderMoves  []leaderMove // shards that other nodes could lead instead of this one, see balanceLeaders
	receiving    bool         // the node is receiving a new replica
	sending      int          // new replicas that get their data from leaders on the node
	dataLeads    int          // data shards that prefer the node as leader
	diskFull     bool         // the disk accepts no new data
	zone         string

	freeBytes     uint64 // Node.FreeBytes
	reservedBytes uint64 // part of freeBytes reserved for incoming data
}

// shard is the planner's view of a shard.
type shard struct {
	id             uint32
	members        []replica
	voterNodes     []string // kvdpb.Shard.Replicas: nodes that vote, the preferred leader first
	group          *Group   // nil if no leader has reported
	layoutRevision uint64   // revision at which the shard's slots last changed, as in the map
	leaving        bool     // the shard is being removed: its slots go to other shards first
	membersChanged bool     // members or replicas differ from the map
	layoutChanged  bool     // layout or leaving differ from the map
	diskBytes      uint64   // size of the largest replica
	size           float64  // cost of a replica for its node, see estimateCosts
	load           float64  // cost of the leadership for its node
}

// replica is a member of a shard in the cluster map, with the report of the shard's leader about it.
type replica struct {
	member.ID
	learner     bool
	leaving     bool
	zone        string
	offline     bool    // the node is offline
	dead        bool    // the node has been gone for so long that another one should get the replica
	lost        bool    // the replica was on an earlier disk of the node
	predecessor *uint64 // kvdpb.Member.HeirOf
	aloneTerm   uint64  // Raft term at which the replica starts the group alone, or 0
	inGroup     bool    // the replica is in the Raft group
	reported    Member  // report of the leader, if inGroup
}

func (r *replica) isVoter() bool { return r.inGroup && r.reported.Votes }
func (r *replica) healthy() bool { return r.inGroup && r.reported.healthy() }

// newCluster combines the map with the reports. It skips entries that contradict others, such as a second node with the
// same name.
func newCluster(f Facts) *cluster {
	c := &cluster{
		facts:       f,
		byName:      make(map[string]*node),
		byID:        make(map[uint32]*shard),
		lastReplica: f.Map.LastReplica,
		slots:       readSlotPlan(f.Map),
	}

	for _, n := range f.Map.Nodes {
		if n.GetId() == "" || c.byName[n.Id] != nil {
			continue
		}
		report, reported := f.Nodes[n.Id]
		c.byName[n.Id] = &node{
			name:        n.Id,
			index:       len(c.nodes),
			hasReported: reported,
			seenByPeers: report.SeenByPeers,
			diskFull:    report.DiskFull != "",
			zone:        n.Zone,
			freeBytes:   report.FreeBytes,
			offline:     reported && report.UnreachableFor >= min(offlineAfter, replaceAfter(f.Map)),
		}
		c.nodes = append(c.nodes, c.byName[n.Id])
	}
	for _, w := range f.Map.Wishes {
		if n := c.byName[w.GetNode()]; n != nil {
			n.desiredState = w.State
		}
	}

	c.addShard(metaShard, f.Map.MetaMembers, f.Map.MetaReplicas)
	for _, s := range f.Map.Shards {
		if c.byID[s.GetId()] == nil {
			c.addShard(s.Id, s.Members, s.Replicas)
			last := c.shards[len(c.shards)-1]
			last.layoutRevision = s.Layout
			last.leaving = s.Leaving
		}
	}

	// A node's newest meta shard replica identifies its current disk.
	for i := range c.shards[0].members {
		r := &c.shards[0].members[i]
		if n := c.byName[r.Node]; n != nil && r.Number >= n.metaReplica {
			n.metaReplica = r.Number
			n.firstReplica = r.Number
			n.hasMap = r.healthy() && !r.leaving
			if r.predecessor != nil {
				n.firstReplica = *r.predecessor
			}
		}
	}

	c.computeTotals()
	c.reserveSpace()
	c.findDead()
	return c
}

func (c *cluster) addShard(id uint32, members []*kvdpb.Member, replicas []string) {
	s := &shard{id: id, voterNodes: replicas}
	if g, ok := c.facts.Groups[id]; ok && !predatesRecovery(g, members) {
		s.group = &g
	}
	if len(members) == 0 {
		for _, name := range replicas {
			members = append(members, &kvdpb.Member{Node: name})
		}
	}

	s.members = make([]replica, 0, len(members))
	for _, m := range members {
		r := replica{
			ID:          idOf(m),
			learner:     m.GetLearner(),
			leaving:     m.GetLeaving(),
			predecessor: m.HeirOf,
			aloneTerm:   m.Alone,
		}
		if slices.ContainsFunc(s.members, func(other replica) bool { return other.ID == r.ID }) {
			s.membersChanged = true // makes toMap drop the duplicate
			continue
		}
		c.lastReplica = max(c.lastReplica, r.Number)
		if n := c.byName[r.Node]; n != nil {
			r.zone = n.zone
			r.offline = n.offline
		}
		s.members = append(s.members, r)
	}

	s.applyReport()
	c.shards = append(c.shards, s)
	c.byID[id] = s
}

// predatesRecovery reports whether a group was reported before a recovery. Such a report lacks the replica with which
// the shard continues alone.
func predatesRecovery(g Group, members []*kvdpb.Member) bool {
	return slices.ContainsFunc(members, func(m *kvdpb.Member) bool {
		isMember := func(reported Member) bool { return reported.ID == idOf(m) }
		return m.GetAlone() > 0 && !slices.ContainsFunc(g.Members, isMember)
	})
}

// applyReport copies the leader's report about each member into the shard.
func (s *shard) applyReport() {
	if s.group == nil {
		return
	}
	for i := range s.members {
		r := &s.members[i]
		for _, m := range s.group.Members {
			if m.ID != r.ID {
				continue
			}
			if m.ID == s.group.Leader {
				m.CaughtUp = true
				m.UnreachableFor = 0
			}
			r.inGroup = true
			r.reported = m
		}
	}
}

// computeTotals computes the totals of each node and of the cluster from all shards.
func (c *cluster) computeTotals() {
	c.wantedReplicas = replicasPerShard(c.facts.Map)
	c.estimateCosts()

	for _, s := range c.shards {
		for i := range s.members {
			r := &s.members[i]
			n := c.byName[r.Node]
			r.lost = n == nil || r.Number < n.firstReplica
			if r.leaving || n == nil || s.id == metaShard {
				continue
			}

			n.countReplica(s)
			if s.isJoining(r) && !n.offline {
				n.receiving = true
				c.unfinishedReplicas++
				c.repairing = c.repairing || c.isRepairing(s)
				if sender := c.leaderOf(s); sender != nil {
					sender.sending++
				}
			}
		}

		if len(s.voterNodes) > 0 && c.byName[s.voterNodes[0]] != nil {
			n := c.byName[s.voterNodes[0]]
			n.leaderLoad += s.load
			n.dataLeads += s.dataWeight()
		}
	}

	c.sortTargets()
}

// dataWeight returns the shard's contribution to node.dataLeads.
func (s *shard) dataWeight() int {
	if s.id == metaShard {
		return 0
	}
	return 1
}

// countReplica adds a replica of a shard to the node's totals.
func (n *node) countReplica(s *shard) {
	n.replicaCount++
	n.replicaBytes += s.size
}

// isJoining reports whether a member still lacks its data or its vote. A permanent learner on an offline node is not
// considered joining. This checks the node rather than the replica, because every new replica appears unreachable until
// its leader first hears from it.
func (s *shard) isJoining(r *replica) bool {
	switch {
	case r.leaving:
		return false
	case s.group == nil:
		return !r.learner && !slices.Contains(s.voterNodes, r.Node)
	case r.learner:
		catchingUp := !r.reported.CaughtUp && !r.offline
		return !r.inGroup || catchingUp
	}
	return !r.isVoter()
}

// settled reports whether the group has exactly the members that the map wants.
func (s *shard) settled() bool {
	return !slices.ContainsFunc(s.members, func(r replica) bool { return r.leaving || s.isJoining(&r) })
}

// stayingMembers returns the members that are not to be removed.
func (s *shard) stayingMembers() []*replica {
	staying := make([]*replica, 0, len(s.members))
	for i := range s.members {
		if !s.members[i].leaving {
			staying = append(staying, &s.members[i])
		}
	}
	return staying
}

// memberOn returns the member on a node, or nil. Leaving members are ignored.
func (s *shard) memberOn(node string) *replica {
	for i := range s.members {
		if r := &s.members[i]; r.Node == node && !r.leaving {
			return r
		}
	}
	return nil
}

// isLeaving reports whether a node is being removed, or is not in the map.
func (c *cluster) isLeaving(node string) bool {
	n := c.byName[node]
	return n == nil || n.desiredState == kvdpb.Wish_STATE_LEAVING
}

// acceptsReplicas reports whether a node may get new replicas. A full disk is checked elsewhere.
func (n *node) acceptsReplicas() bool {
	online := n.hasReported && !n.offline
	return n.desiredState == kvdpb.Wish_STATE_UNSPECIFIED && online && n.hasMap
}

// toMap returns a copy of the cluster map with all changes.
func (c *cluster) toMap() *kvdpb.ClusterMap {
	m := proto.CloneOf(c.facts.Map)
	m.LastReplica = c.lastReplica
	if c.slots.changed {
		c.slots.writeTo(m)
	}

	for _, s := range c.shards {
		if s.layoutChanged {
			entry := findOrAddShard(m, s.id)
			entry.Layout = s.layoutRevision
			entry.Leaving = s.leaving
		}
		if !s.membersChanged {
			continue
		}

		if s.group != nil {
			c.assignVotes(s)
		}
		members := s.toMembers()
		if s.id == metaShard {
			m.MetaMembers = members
			m.MetaReplicas = s.voterNodes
			continue
		}
		entry := findOrAddShard(m, s.id)
		entry.Members = members
		entry.Replicas = s.voterNodes
	}
	return m
}

// findOrAddShard returns a shard from a map, and adds it if it is missing.
func findOrAddShard(m *kvdpb.ClusterMap, id uint32) *kvdpb.Shard {
	i := slices.IndexFunc(m.Shards, func(s *kvdpb.Shard) bool { return s.GetId() == id })
	if i < 0 {
		i = len(m.Shards)
		m.Shards = append(m.Shards, &kvdpb.Shard{Id: id, Weight: 1})
	}
	return m.Shards[i]
}
