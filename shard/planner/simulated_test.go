package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/member"
)

const (
	tick        = 30 * time.Second
	shardSize   = 1 << 30
	copiedATick = 900 << 20
)

// simulation is a cluster reduced to its map and the configurations of its groups. The leaders and the planner act as
// in a real cluster, once per tick.
type simulation struct {
	t               testing.TB
	clusterMap      *kvdpb.ClusterMap
	groups          map[uint32]*Group
	downFor         map[string]time.Duration // nodes that are down, and for how long
	diskFull        map[string]string        // Node.DiskFull
	smallFiles      string                   // node whose replicas have data, but a size that is rounded to 0
	freeBytes       map[string]uint64        // Node.FreeBytes
	capacity        map[string]uint64        // space for data; if set, it determines the two fields above
	firstReplica    map[string]uint64        // number of the first replica on the present disk of nodes that have joined
	now             time.Time
	sizes           map[uint32]uint64 // sizes of shards, if not shardSize
	loads           map[uint32]uint64 // loads of shards
	reports         map[uint32]Group  // further reports of leaders: busy slots, contention, and whether they have outgrown one shard
	mayLoseMajority bool              // shards may have lost their majority, so some checks do not apply
	removedReplicas map[string]bool   // replicas removed since the last event, as "shard node"; they must not return
	resized         time.Time         // time at which slots last moved, or a shard was removed
	newReplicas     int               // number of new replicas, without the meta shard
	mostCopies      int               // highest number of replicas that were copied concurrently
	mapChanges      int               // number of changes of the map
	transfers       int               // number of leadership transfers
	slots           *slotMover        // moves slots; nil if they do not move
}

// newSimulation returns a new cluster, as "kvd start" would create it.
func newSimulation(t testing.TB, nodes, shards, replicas int) *simulation {
	s := &simulation{
		t:               t,
		clusterMap:      &kvdpb.ClusterMap{FeatureLevel: level.Oldest},
		groups:          map[uint32]*Group{},
		downFor:         map[string]time.Duration{},
		firstReplica:    map[string]uint64{},
		removedReplicas: map[string]bool{},
		now:             time.Unix(0, 0),
	}
	for i := range nodes {
		s.clusterMap.Nodes = append(s.clusterMap.Nodes, &kvdpb.Node{Id: nodeName(i + 1), Incarnation: uint64(i + 1)})
	}

	place := func(first, n int) (names []string) {
		for i := range n {
			names = append(names, nodeName((first+i)%nodes+1))
		}
		return names
	}
	for i := range shards {
		s.clusterMap.Shards = append(s.clusterMap.Shards, &kvdpb.Shard{Id: uint32(i + 1), Replicas: place(i, replicas)})
	}
	s.clusterMap.MetaReplicas = place(shards, nodes)
	if replicas != min(3, nodes) {
		s.clusterMap.Policy = &kvdpb.Policy{Replicas: uint32(replicas)}
	}

	for _, id := range s.ids() {
		g := &Group{Shard: id}
		for _, node := range s.replicas(id) {
			g.Members = append(g.Members, Member{ID: member.ID{Node: node}, Votes: true, CaughtUp: true})
		}
		g.Leader = g.Members[0].ID
		s.groups[id] = g
	}
	return s
}

func nodeName(i int) string { return fmt.Sprintf("n%d", i) }

func (s *simulation) ids() []uint32 {
	ids := []uint32{metaShard}
	for _, sh := range s.clusterMap.Shards {
		ids = append(ids, sh.Id)
	}
	return ids
}

func (s *simulation) shard(id uint32) *kvdpb.Shard {
	return findOrAddShard(s.clusterMap, id)
}

func (s *simulation) replicas(id uint32) []string {
	if id == metaShard {
		return s.clusterMap.MetaReplicas
	}
	return s.shard(id).Replicas
}

func (s *simulation) members(id uint32) []*kvdpb.Member {
	members := s.clusterMap.MetaMembers
	if id != metaShard {
		members = s.shard(id).Members
	}
	if len(members) == 0 {
		for _, node := range s.replicas(id) {
			members = append(members, &kvdpb.Member{Node: node})
		}
	}
	return members
}

// join adds a node that is new, or has lost its disk.
func (s *simulation) join(node string) {
	m := s.clusterMap
	delete(s.downFor, node)
	for _, id := range s.ids() {
		members := s.members(id)
		for _, mem := range members {
			mem.Leaving = mem.Leaving || mem.Node == node
		}
		if id == metaShard {
			m.MetaMembers = members
		} else {
			s.shard(id).Members = members
		}
	}
	m.LastReplica++
	s.firstReplica[node] = m.LastReplica
	m.MetaMembers = append(m.MetaMembers, &kvdpb.Member{Node: node, Number: m.LastReplica, Learner: true})
	m.Nodes = slices.DeleteFunc(m.Nodes, func(n *kvdpb.Node) bool { return n.Id == node })
	m.Nodes = append(m.Nodes, &kvdpb.Node{Id: node, Incarnation: 1000 + m.LastReplica})
}

func (s *simulation) setNodeState(node string, state kvdpb.Wish_State) error {
	next, err := SetNodeState(s.facts(), node, state)
	if next != nil {
		s.clusterMap = next
	}
	return err
}

// facts returns the input of the planner.
func (s *simulation) facts() Facts {
	f := Facts{Map: s.clusterMap, Now: s.now, Groups: map[uint32]Group{}, Nodes: map[string]Node{}}
	for id, g := range s.groups {
		if s.ensureLeader(g) {
			group := s.slots.report(*s.updateFollowers(g))
			group.Load = s.loads[id]
			extra := s.reports[id]
			group.BusySlots, group.ContendedPairs = extra.BusySlots, extra.ContendedPairs
			group.Large, group.StaysBusy, group.MultiSlotShare = extra.Large, extra.StaysBusy, extra.MultiSlotShare
			f.Groups[id] = group
		}
	}

	sizes := map[uint32]uint64{}
	for _, sh := range s.clusterMap.Shards {
		sizes[sh.Id] = cmp.Or(s.sizes[sh.Id], shardSize)
	}
	for _, n := range s.clusterMap.Nodes {
		downFor, down := s.downFor[n.Id]
		f.Nodes[n.Id] = Node{UnreachableFor: downFor, SeenByPeers: !down, Replicas: sizes, DiskFull: s.diskFull[n.Id], FreeBytes: s.freeBytes[n.Id]}
		if n.Id == s.smallFiles {
			report := f.Nodes[n.Id]
			report.Replicas = map[uint32]uint64{}
			report.Filled = map[uint32]bool{}
			for id := range sizes {
				report.Filled[id] = true
			}
			f.Nodes[n.Id] = report
		}
		if s.capacity != nil {
			f.Nodes[n.Id] = s.withDiskUsage(n.Id, f.Nodes[n.Id])
		}
	}
	return f
}

// responds reports whether a replica is reachable: its node is up, and has not lost the replica with a disk.
func (s *simulation) responds(id member.ID) bool {
	_, down := s.downFor[id.Node]
	return !down && id.Number >= s.firstReplica[id.Node]
}

// updateFollowers updates the leader's view of its followers. A new replica counts as unreachable until it has received
// data, like one that was lost with its disk.
func (s *simulation) updateFollowers(g *Group) *Group {
	for i := range g.Members {
		m := &g.Members[i]
		m.CaughtUp = m.BehindBytes == 0
		switch downFor, down := s.downFor[m.ID.Node]; {
		case down:
			m.UnreachableFor = max(downFor, unreachableReplicaAfter)
		case !s.responds(m.ID) || m.BehindBytes == shardSize:
			m.UnreachableFor = time.Hour
		default:
			m.UnreachableFor = 0
		}
	}
	return g
}

// ensureLeader elects a leader if there is none. It returns false if there is no majority.
func (s *simulation) ensureLeader(g *Group) bool {
	voters, able := 0, []member.ID(nil)
	for _, m := range g.Members {
		if m.Votes {
			voters++
			if s.responds(m.ID) && m.BehindBytes == 0 {
				able = append(able, m.ID)
			}
		}
	}
	if len(able) < majority(voters) {
		return false
	}

	if !slices.Contains(able, g.Leader) {
		g.Leader = able[0]
	}
	if i := slices.IndexFunc(able, func(id member.ID) bool { return id.Node == s.replicas(g.Shard)[0] }); i >= 0 && able[i] != g.Leader {
		g.Leader = able[i]
		s.transfers++
	}
	return true
}

// group returns the group of a shard. It starts a new shard if the node that should do so is up, and returns nil
// otherwise.
func (s *simulation) group(id uint32) *Group {
	if g := s.groups[id]; g != nil {
		return g
	}
	first := idOf(s.members(id)[0])
	if !s.responds(first) {
		return nil
	}
	s.groups[id] = &Group{Shard: id, Leader: first, Members: []Member{{ID: first, Votes: true, CaughtUp: true}}}
	return s.groups[id]
}

// applyNextStep applies the next step to a group, and reports whether there was one.
func (s *simulation) applyNextStep(g *Group) bool {
	if !s.ensureLeader(g) {
		if s.mayLoseMajority {
			return false
		}
		s.t.Fatalf("at %s: shard %d has no majority: %+v", s.now.Sub(time.Unix(0, 0)), g.Shard, *s.updateFollowers(g))
	}

	step := NextStep(*s.updateFollowers(g), s.members(g.Shard), MinVoters(s.clusterMap, g.Shard))
	i := slices.IndexFunc(g.Members, func(m Member) bool { return m.ID == step.Member })
	switch step.Action {
	case NoAction:
		return false
	case AddLearner:
		m := Member{ID: step.Member}
		if g.Shard != metaShard {
			m.BehindBytes = shardSize
		}
		g.Members = append(g.Members, m)
	case Promote:
		g.Members[i].Votes = true
	case Demote:
		g.Members[i].Votes = false
	case Remove:
		g.Members = slices.Delete(g.Members, i, i+1)
	case TransferLeadership:
		g.Leader = step.Member
		return false // a transfer does not count as progress, because leaders may change back
	}
	return true
}

// plan applies the planner's changes to the map until there are none.
func (s *simulation) plan() {
	limit := s.mapChanges + 1000
	for f := s.facts(); s.mapChanges < limit; f.Map = s.clusterMap {
		next, open := Plan(f)
		for _, w := range open {
			if (w.Doing == waiting) != (w.Why != "") {
				s.t.Fatalf("at %s: reason and work do not fit: %v", s.now.Sub(time.Unix(0, 0)), w)
			}
		}
		if next == nil {
			if len(open) == 0 && len(s.downFor) == 0 && s.incompleteReplicas() > 0 {
				s.t.Errorf("at %s: nothing is open, though replicas are still copied", s.now.Sub(time.Unix(0, 0)))
			}
			return
		}
		s.mapChanges++
		s.expectValidChange(next)
	}
	s.t.Fatalf("at %s: the planner does not come to rest", s.now.Sub(time.Unix(0, 0)))
}

// expectValidChange fails the test if a change of the map breaks a rule.
func (s *simulation) expectValidChange(next *kvdpb.ClusterMap) {
	s.t.Helper()
	if proto.Equal(s.clusterMap, next) {
		s.t.Fatal("a change changes nothing")
	}
	if err := checkMap(next); err != nil {
		s.t.Fatal(err)
	}

	before := s.incompleteReplicas()
	s.expectNoReturn(next)
	if s.slots != nil {
		s.slots.expectConsistentMap(next)
	}
	for _, sh := range s.clusterMap.Shards {
		i := slices.IndexFunc(next.Shards, func(now *kvdpb.Shard) bool { return now.Id == sh.Id })
		if i < 0 {
			delete(s.groups, sh.Id)
		}
		if i < 0 || next.Shards[i].Layout != sh.Layout {
			clear(s.removedReplicas) // replicas may move back after shards have changed their sizes
			s.resized = s.now
		}
	}

	s.clusterMap = next
	if after := s.incompleteReplicas(); after > before {
		s.newReplicas += after - before
		s.mostCopies = max(s.mostCopies, after)
		s.expectCopiesWithinLimit()
		if steps := int(s.clusterMap.GetPolicy().GetSteps()); steps > 0 && after > steps {
			s.t.Errorf("%d new replicas are on their way, %d may be", after, steps)
		}
	}
}

// expectCopiesWithinLimit fails the test if the newest replica makes a node receive or send too many.
func (s *simulation) expectCopiesWithinLimit() {
	s.t.Helper()
	sends, receives := map[string]int{}, map[string]int{}
	var sender, receiver string
	s.eachIncompleteReplica(func(g *Group, m *kvdpb.Member) {
		if _, down := s.downFor[m.Node]; down {
			return
		}
		sends[g.Leader.Node]++
		receives[m.Node]++
		if m.Number == s.clusterMap.LastReplica {
			sender, receiver = g.Leader.Node, m.Node
		}
	})

	if sends[sender] > maxSendsPerNode {
		s.t.Errorf("%s sends %d replicas, want at most %d", sender, sends[sender], maxSendsPerNode)
	}
	if receives[receiver] > 1 {
		s.t.Errorf("%s receives %d replicas, want at most 1", receiver, receives[receiver])
	}
}

// expectNoReturn fails the test if a shard gets a replica on a node that has just lost one.
func (s *simulation) expectNoReturn(next *kvdpb.ClusterMap) {
	s.t.Helper()
	for _, sh := range next.Shards {
		had := s.shard(sh.Id).Members
		for _, m := range sh.Members {
			key := fmt.Sprint(sh.Id, " ", m.Node)
			before := slices.IndexFunc(had, func(b *kvdpb.Member) bool { return idOf(b) == idOf(m) })
			switch {
			case before < 0 && m.Number > 0 && s.removedReplicas[key]:
				s.t.Fatalf("at %s: shard %d gets %s again, which has just given it up", s.now.Sub(time.Unix(0, 0)), sh.Id, m.Node)
			case m.Leaving && (before < 0 || !had[before].Leaving):
				s.removedReplicas[key] = s.now.After(s.resized)
			}
		}
	}
}

// incompleteReplicas counts the new replicas that do not have all their data yet.
func (s *simulation) incompleteReplicas() (n int) {
	s.eachIncompleteReplica(func(*Group, *kvdpb.Member) { n++ })
	return n
}

func (s *simulation) eachIncompleteReplica(visit func(*Group, *kvdpb.Member)) {
	for _, sh := range s.clusterMap.Shards {
		for _, m := range sh.Members {
			g := s.group(sh.Id)
			if g == nil {
				continue
			}
			if i := slices.IndexFunc(g.Members, func(in Member) bool { return in.ID == idOf(m) }); !m.Leaving && (i < 0 || g.Members[i].BehindBytes > 0) {
				visit(g, m)
			}
		}
	}
}

// run advances the simulation by a time.
func (s *simulation) run(d time.Duration) {
	s.t.Helper()
	clear(s.removedReplicas)
	for end := s.now.Add(d); s.now.Before(end); {
		pause := tick
		if !s.step() {
			pause = end.Sub(s.now) // nothing more will change, so skip the rest
		}
		s.now = s.now.Add(pause)
		for _, node := range slices.Sorted(maps.Keys(s.downFor)) {
			s.downFor[node] += pause
		}
	}
}

// step runs all leaders and the planner once. It reports whether more changes may follow.
func (s *simulation) step() bool {
	edits := s.mapChanges
	busy := slices.ContainsFunc(slices.Collect(maps.Values(s.downFor)), func(d time.Duration) bool { return d <= replaceAfter(s.clusterMap) })
	if s.slots != nil {
		busy = s.slots.advanceMoves() || busy
	}

	for _, id := range s.ids() {
		g := s.group(id)
		if g == nil {
			busy = true
			continue
		}
		for i := range g.Members {
			if m := &g.Members[i]; m.BehindBytes > 0 && s.responds(m.ID) {
				m.BehindBytes -= min(m.BehindBytes, copiedATick)
				busy = true
			}
		}

		for range 10 {
			before, _ := SpareVoters(s.clusterMap, *s.updateFollowers(g))
			if !s.applyNextStep(g) {
				break
			}
			if after, ok := SpareVoters(s.clusterMap, *s.updateFollowers(g)); ok && after == 0 && before > 0 {
				s.t.Fatalf("at %s: shard %d has lost its last spare voter: %+v", s.now.Sub(time.Unix(0, 0)), id, *g)
			}
			busy = true
		}
	}

	s.plan()
	return busy || s.mapChanges > edits
}

// replicasOn returns how many replicas a node should have.
func (s *simulation) replicasOn(node string) (n int) {
	for _, sh := range s.clusterMap.Shards {
		if slices.ContainsFunc(s.members(sh.Id), func(m *kvdpb.Member) bool { return m.Node == node && !m.Leaving }) {
			n++
		}
	}
	return n
}

// expectSettled fails the test unless all changes are done and the cluster is balanced: the replicas within each zone,
// and the leaders if there are no zones.
func (s *simulation) expectSettled() {
	s.t.Helper()
	next, open := Plan(s.facts())
	if next != nil || len(open) > 0 {
		s.t.Fatalf("still open: %v", open)
	}

	copies, leads := map[string]map[string]int{}, map[string]int{}
	for _, n := range s.clusterMap.Nodes {
		if _, down := s.downFor[n.Id]; !down {
			if copies[n.Zone] == nil {
				copies[n.Zone] = map[string]int{}
			}
			copies[n.Zone][n.Id], leads[n.Id] = s.replicasOn(n.Id), 0
		}
	}
	for _, id := range s.ids() {
		leads[s.replicas(id)[0]]++
	}

	expectEven := func(kind string, counts map[string]int) {
		sorted := slices.Sorted(maps.Values(counts))
		if most := sorted[len(sorted)-1]; most > sorted[0]+1 && hasMuchMore(float64(most), float64(sorted[0])) {
			s.t.Errorf("the nodes have %v %s", counts, kind)
		}
	}
	for _, zone := range slices.Sorted(maps.Keys(copies)) {
		expectEven("replicas", copies[zone])
	}
	if len(copies) == 1 {
		expectEven("leaders", leads)
	}
}

func checkMap(m *kvdpb.ClusterMap) error {
	nodes := map[string]bool{}
	for _, n := range m.Nodes {
		nodes[n.Id] = true
	}

	check := func(id uint32, replicas []string, members []*kvdpb.Member) error {
		seen := map[member.ID]bool{}
		staying := map[string]bool{}
		voters := 0
		for _, mem := range members {
			switch {
			case seen[idOf(mem)]:
				return fmt.Errorf("shard %d has %s twice", id, idOf(mem))
			case !mem.Leaving && staying[mem.Node]:
				return fmt.Errorf("shard %d has two replicas on %s", id, mem.Node)
			case !mem.Leaving && !nodes[mem.Node]:
				return fmt.Errorf("shard %d has a replica on %s, which is no node", id, mem.Node)
			case mem.Number > m.LastReplica:
				return fmt.Errorf("number %d was not given: %d is the last", mem.Number, m.LastReplica)
			}
			seen[idOf(mem)] = true
			if !mem.Leaving {
				staying[mem.Node] = true
				if !mem.Learner {
					voters++
				}
			}
		}

		if len(members) > 0 && voters == 0 {
			return fmt.Errorf("no voter is planned in shard %d: %v", id, members)
		}
		for i, node := range replicas {
			if slices.Contains(replicas[:i], node) || !nodes[node] {
				return fmt.Errorf("shard %d is on %v", id, replicas)
			}
		}
		return nil
	}

	if err := check(metaShard, m.MetaReplicas, m.MetaMembers); err != nil {
		return err
	}
	for _, s := range m.Shards {
		if err := check(s.Id, s.Replicas, s.Members); err != nil {
			return err
		}
	}
	return nil
}
