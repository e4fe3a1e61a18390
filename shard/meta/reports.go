package meta

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/planner"
)

const (
	// groupReportTTL is how long the report of a group's leader is used after its node has stopped reporting.
	groupReportTTL = 10 * time.Second
	// maxReportWait is how long a new leader of the meta shard waits for the first reports of all nodes.
	maxReportWait = 3 * time.Second
)

// ReportInterval is how often a node reports.
const ReportInterval = time.Second

// acceptReport records the report of a node. The reply has the stamp for the next report, and the usage of all quotas.
func (c *Controller) acceptReport(_ context.Context, req request, reply *peerpb.MetaReply) error {
	reply.Stamp = c.reports.accept(req.from, req.GetReport())
	reply.Quotas = c.quotaTotals()
	return nil
}

// reports has the latest report of each node, for the term in which this node leads the meta shard.
type reports struct {
	unreachableSinceStart func(node string) time.Duration // see Config

	mu          sync.Mutex // guards all below
	term        uint64     // Raft term of the meta shard in which this node leads
	termBegan   time.Time  // when this node became leader in that term
	nodes       map[string]*nodeReport
	loads       map[uint32]*peerpb.ReplicaReport // by shard: the last report with a load
	usedTerms   map[uint32]usedTerm              // by shard
	quotas      quotaUsage
	active      []string      // see planner.ActiveNodes
	activeSince time.Time     // when active last changed
	changed     notify.Signal // a node has reported a change
}

// nodeReport combines a node's last full report with all later ones, which have only changes.
type nodeReport struct {
	stamp       uint64 // identifies the last report; the next one must refer to it
	receivedAt  time.Time
	diskFull    string   // why the node's disk accepts no new data; empty if it does
	freeBytes   uint64   // 0 if unknown
	unreachable []string // nodes from which this one receives no messages
	replicas    map[uint32]replicaReport
}

type replicaReport struct {
	*peerpb.ReplicaReport
	changedAt time.Time // when this replica was last reported, as opposed to its node
}

// usedTerm is the Raft term of the last report of a shard that the planner was given. When that leader steps down, the
// report of an earlier one may not have expired yet. The planner would take it as proof that newer replicas have left.
type usedTerm struct {
	term   uint64
	usedAt time.Time
}

// startTerm discards all reports when a new term begins, because nodes may have sent newer ones to another leader
// meanwhile.
func (s *reports) startTerm(term uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if term > s.term {
		s.term = term
		s.termBegan = time.Now()
		s.active = nil
		s.nodes, s.loads = make(map[string]*nodeReport), make(map[uint32]*peerpb.ReplicaReport)
		s.usedTerms = make(map[uint32]usedTerm)
		s.quotas = quotaUsage{byShard: make(map[uint32][]*peerpb.PrefixUsage)}
	}
}

// accept records a report and returns its stamp. It returns 0 if the report refers to an earlier one that this node
// does not have. The sender then sends a full report.
func (s *reports) accept(from string, r *peerpb.NodeReport) (stamp uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.nodes == nil {
		return 0
	}

	now := time.Now()
	n := s.nodes[from]
	if r.BaseStamp == 0 {
		n = &nodeReport{replicas: make(map[uint32]replicaReport)}
		s.nodes[from] = n
	}
	if n == nil || n.stamp != r.BaseStamp {
		return 0
	}

	changed := len(r.Replicas)+len(r.RemovedShards) > 0 || n.diskFull != r.DiskFullReason
	n.stamp = rand.Uint64() | 1
	n.receivedAt = now
	n.diskFull = r.DiskFullReason
	n.freeBytes = r.FreeBytes
	n.unreachable = r.UnreachablePeers

	for _, replica := range r.Replicas {
		n.replicas[replica.Shard] = replicaReport{replica, now}
		if replica.Load > 0 {
			s.loads[replica.Shard] = replica
		}
		if replica.Term > 0 && len(replica.QuotaUsage) > 0 { // a new leader reports none until it has counted its keys
			s.quotas.byShard[replica.Shard] = replica.QuotaUsage
		}
	}
	for _, shard := range r.RemovedShards {
		delete(n.replicas, shard)
	}

	if changed {
		s.changed.Notify()
	}
	return n.stamp
}

// complete reports whether all nodes of a map have reported, or have had enough time to do so.
func (s *reports) complete(m *kvdpb.ClusterMap) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.termBegan) >= maxReportWait ||
		!slices.ContainsFunc(m.Nodes, func(n *kvdpb.Node) bool { return s.nodes[n.Id] == nil })
}

// awaitComplete waits until the reports are complete.
func (s *reports) awaitComplete(ctx context.Context, m *kvdpb.ClusterMap) error {
	for {
		changed := s.changed.Wait()
		if s.complete(m) {
			return nil
		}
		select {
		case <-changed:
		case <-time.After(ReportInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// trackActiveNodes records the active nodes, and since when they have been the same.
func (s *reports) trackActiveNodes(names []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !slices.Equal(names, s.active) {
		s.active, s.activeSince = names, time.Now()
	}
}

// facts returns the reports as input for the planner.
func (s *reports) facts(m *kvdpb.ClusterMap) planner.Facts {
	s.mu.Lock()
	defer s.mu.Unlock()

	now := time.Now()
	f := planner.Facts{
		Map:    m,
		Now:    now,
		Groups: make(map[uint32]planner.Group, len(m.Shards)+1),
		Nodes:  make(map[string]planner.Node, len(m.Nodes)),
	}
	if now.Sub(s.activeSince) >= planner.StableNodesAfter {
		f.StableNodes = s.active
	}

	terms := make(map[uint32]uint64, len(m.Shards)+1)
	seen := s.seenByPeers(now)
	for _, node := range m.Nodes {
		n := s.nodes[node.Id]
		if n == nil {
			f.Nodes[node.Id] = planner.Node{UnreachableFor: max(now.Sub(s.termBegan), s.unreachableSinceStart(node.Id)), SeenByPeers: seen(node.Id)}
			continue
		}

		sinceReport := now.Sub(n.receivedAt)
		sizes := make(map[uint32]uint64, len(n.replicas))
		for shard, r := range n.replicas { // any order: shards are independent
			sizes[shard] = r.Bytes
			used := s.usedTerms[shard]
			superseded := r.Term < used.term && now.Sub(used.usedAt) < groupReportTTL
			if r.Term > terms[shard] && sinceReport < groupReportTTL && !superseded {
				terms[shard] = r.Term
				s.usedTerms[shard] = usedTerm{term: r.Term, usedAt: now}
				group := r.group(node.Id, n.receivedAt)
				group.Load, group.BusySlots = loadOf(s.loads[shard])
				f.Groups[shard] = group
			}
		}
		f.Nodes[node.Id] = planner.Node{
			UnreachableFor: sinceReport,
			SeenByPeers:    seen(node.Id),
			Replicas:       sizes,
			DiskFull:       n.diskFull,
			FreeBytes:      n.freeBytes,
		}
	}
	return f
}

// seenByPeers returns a function that reports whether any other node receives messages from a node. Only nodes that
// report themselves count. The caller holds mu.
func (s *reports) seenByPeers(now time.Time) func(node string) bool {
	reporting, unheard := make(map[string]bool), make(map[string]int) // by node: how many do not hear it
	for name, n := range s.nodes {                                    // any order: only numbers matter
		if now.Sub(n.receivedAt) >= groupReportTTL {
			continue
		}
		reporting[name] = true
		for _, peer := range n.unreachable {
			unheard[peer]++
		}
	}

	return func(node string) bool {
		others := len(reporting)
		if reporting[node] {
			others--
		}
		return others > unheard[node]
	}
}

// group returns the state of a group from the report of its leader. heard is the time of the last report of the
// leader's node. Members are counted as unreachable only up to then, because the leader may have received messages from
// them since.
func (r replicaReport) group(node string, heard time.Time) planner.Group {
	g := planner.Group{Shard: r.Shard, Leader: member.ID{Node: node, Number: r.Number}, LayoutRevision: r.Layout, Removable: r.Removable}
	if slots, err := slot.ParseSet(r.Slots); err == nil {
		g.Slots = slots
	}
	for _, m := range r.Moves {
		g.Moves = append(g.Moves, planner.Move{ID: m.Move, Doing: m.Phase, Why: m.Reason, CopiedBytes: m.CopiedBytes, TotalBytes: m.TotalBytes})
	}
	for _, m := range r.Members {
		state := planner.Member{ID: member.ID{Node: m.Node, Number: m.Number}, Votes: m.Voter, CaughtUp: m.CaughtUp, BehindBytes: m.BehindBytes}
		if m.UnreachableMs > 0 {
			state.UnreachableFor = time.Duration(m.UnreachableMs)*time.Millisecond + heard.Sub(r.changedAt)
		}
		g.Members = append(g.Members, state)
	}
	return g
}

// loadOf returns a shard's load and busy slots from the last report that had them. A new leader measures for a while
// before it reports any.
func loadOf(r *peerpb.ReplicaReport) (load uint64, busy []planner.SlotLoad) {
	for _, b := range r.GetHotSlots() {
		busy = append(busy, planner.SlotLoad{Slot: uint16(b.Slot % slot.Count), Load: b.Load, Tag: b.Tag})
	}
	return r.GetLoad(), busy
}
