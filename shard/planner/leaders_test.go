package planner

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// The rules by which the leader of a shard changes its group. TestTwoLeaders shows that each is necessary, by leaving
// out one at a time.
const (
	configurationFirst = "the configuration is read before the map"
	newestMap          = "the map is the newest"
	absentIsForgotten  = "a replica that the map lacks is forgotten, not too new"
	sameConfiguration  = "the configuration is still the one that was read"
	numbersNotReused   = "a replica that is rebuilt has another number"
)

// leaderRace is a shard whose leader can change at any time, while the previous leader continues where it was. Nodes stop
// and lose their disks, reports are late, and operators revoke decisions.
type leaderRace struct {
	*simulation
	rng                *rand.Rand
	omittedRule        string // the rule that is left out; empty if none is
	leaders            [2]*leaderChange
	leaderIndex        int // index of the present leader in leaders
	oldMaps            []*kvdpb.ClusterMap
	configurationIndex int   // log index of the group's configuration
	latestReports      Facts // latest reports that the planner has
	writes             int   // number of acknowledged writes
	failures           int
	lastWrite          map[member.ID]int  // last write that each replica has
	unwanted           map[member.ID]bool // replicas that the map no longer wants
	violation          string
}

// leaderChange is a node that considers itself the leader, and is about to change the group. It does so in four
// moments, between which anything may happen.
type leaderChange struct {
	id              member.ID
	moment          int
	group           Group
	want            []*kvdpb.Member
	voters          int
	index, failures int // values of leaderRace when the group was read
	step            Step
}

func (w *leaderRace) group() *Group { return w.groups[1] }

// advance runs the next phase of a leader's change.
func (w *leaderRace) advance(l *leaderChange) {
	readGroup := func() {
		l.group = w.groupSeenByLeader()
		l.index = w.configurationIndex
		l.failures = w.failures
		l.group.Leader = l.id
	}
	readMap := func() {
		m := w.clusterMap
		if w.omittedRule == newestMap {
			m = w.oldMaps[max(0, len(w.oldMaps)-1-w.rng.IntN(4))]
		}
		l.want, l.voters = m.Shards[0].Members, MinVoters(m, 1)
	}
	if w.omittedRule == configurationFirst {
		readGroup, readMap = readMap, readGroup
	}

	l.moment++
	switch l.moment {
	case 1:
		readGroup()
	case 2:
		readMap()
	case 3:
		if w.omittedRule == absentIsForgotten {
			l.group.Members = slices.DeleteFunc(l.group.Members, func(m Member) bool {
				return !slices.ContainsFunc(l.want, func(want *kvdpb.Member) bool { return idOf(want) == m.ID })
			})
		}
		l.step = NextStep(l.group, l.want, l.voters)
	case 4:
		l.moment = 0
		if l == w.leaders[w.leaderIndex] && (l.index == w.configurationIndex || w.omittedRule == sameConfiguration) {
			w.applyStep(l.step)
		}
	}
}

// groupSeenByLeader returns the group as its leader sees it.
func (w *leaderRace) groupSeenByLeader() Group {
	g := *w.updateFollowers(w.group())
	g.Members = slices.Clone(g.Members)
	return g
}

// applyStep makes the leader's change of the group, if the leader can still commit it.
func (w *leaderRace) applyStep(step Step) {
	g := w.group()
	i := slices.IndexFunc(g.Members, func(m Member) bool { return m.ID == step.Member })
	switch {
	case step.Action == AddLearner && i < 0:
		g.Members = append(g.Members, Member{ID: step.Member, BehindBytes: shardSize})
	case step.Action == Promote && i >= 0:
		g.Members[i].Votes = true
	case step.Action == Remove && i >= 0:
		if !w.unwanted[step.Member] {
			w.recordFailure("a replica was removed that the map has always wanted")
		}
		g.Members = slices.Delete(g.Members, i, i+1)
	case step.Action == TransferLeadership && i >= 0 && g.Members[i].Votes && w.responds(step.Member):
		w.elect(step.Member)
		return
	default:
		return
	}

	w.configurationIndex++
	w.commitWrite()
}

func (w *leaderRace) recordFailure(reason string) {
	if w.violation == "" {
		w.violation = reason
	}
}

// elect makes another replica the leader. The previous leader does not notice, and may be elected again.
func (w *leaderRace) elect(id member.ID) {
	w.leaderIndex = 1 - w.leaderIndex
	if w.leaders[w.leaderIndex].id != id {
		w.leaders[w.leaderIndex] = &leaderChange{id: id}
	}
	w.group().Leader = id
}

// voters returns the reachable voters of a group, in any order, and the total number of voters.
func (w *leaderRace) voters(g *Group) (able []member.ID, total int) {
	for _, m := range g.Members {
		if m.Votes {
			total++
			if w.responds(m.ID) {
				able = append(able, m.ID)
			}
		}
	}
	w.rng.Shuffle(len(able), func(i, j int) { able[i], able[j] = able[j], able[i] })
	return able, total
}

// commitWrite commits an entry on some majority. It records a failure if another majority does not have the entry at all.
func (w *leaderRace) commitWrite() {
	able, total := w.voters(w.group())
	if len(able) < majority(total) {
		w.recordFailure("there is no majority")
		return
	}
	w.writes++
	for _, id := range able[:majority(total)] {
		w.lastWrite[id] = w.writes
	}
	w.checkMajorities()
}

func (w *leaderRace) checkMajorities() {
	forgetful, total := 0, 0
	for _, m := range w.group().Members {
		if m.Votes {
			total++
			if w.lastWrite[m.ID] < w.writes && m.ID.Number >= w.firstReplica[m.ID.Node] {
				forgetful++
			}
		}
	}
	if forgetful >= majority(total) {
		w.recordFailure("two majorities do not meet")
	}
}

// randomEvent causes a random event.
func (w *leaderRace) randomEvent() {
	node := nodeName(w.rng.IntN(len(w.firstReplica)) + 1)
	able, _ := w.voters(w.group())
	survives := len(w.downFor) == 0 && w.canLose(w.group(), node) && w.canLose(w.groups[metaShard], node) && !w.failedRecently()

	switch w.rng.IntN(32) {
	case 0:
		_ = w.setNodeState(node, kvdpb.Wish_STATE_LEAVING) // may be rejected
	case 1:
		for _, wish := range slices.Clone(w.clusterMap.Wishes) {
			_ = w.setNodeState(wish.Node, kvdpb.Wish_STATE_UNSPECIFIED)
		}
	case 2:
		if survives {
			w.failures++
			w.downFor[node] = time.Hour
		}
	case 3, 4:
		clear(w.downFor)
	case 5:
		if survives {
			w.failures++
			w.wipe(node)
		}
	case 6, 7:
		w.elect(able[0])
	case 8:
		w.leaders[w.leaderIndex] = &leaderChange{id: w.group().Leader} // it was started again
	case 9, 10, 11:
		w.copyToLearners()
	case 12, 13, 14:
		w.latestReports = w.currentReports()
	case 15, 16, 17:
		w.plan()
	case 18:
		w.commitWrite()
	case 19:
		w.lastWrite[able[0]] = w.writes
	case 20, 21, 22:
		w.advance(w.leaders[1-w.leaderIndex])
	default:
		w.advance(w.leaders[w.leaderIndex])
	}
}

// canLose reports whether a group can lose a node. While a replica replaces another one on the same node, this node has
// two of four votes until the next step.
func (w *leaderRace) canLose(g *Group, node string) bool {
	able, total := w.voters(g)
	votes, learns := 0, 0
	for _, m := range g.Members {
		switch {
		case m.ID.Node != node:
		case m.Votes:
			votes++
		default:
			learns++
		}
	}
	if votes == 0 {
		learns = 0
	}
	return len(able)-max(votes, 1) >= majority(total+learns)
}

// failedRecently reports whether a node has failed or returned since a leader began its current change. That takes only
// milliseconds, so another failure would count as two concurrent ones.
func (w *leaderRace) failedRecently() bool {
	return slices.ContainsFunc(w.leaders[:], func(l *leaderChange) bool {
		return l.moment > 0 && (l.failures != w.failures ||
			slices.ContainsFunc(l.group.Members, func(m Member) bool { return m.Votes && m.UnreachableFor > 0 }))
	})
}

func (w *leaderRace) wipe(node string) {
	if w.omittedRule == numbersNotReused {
		for _, m := range w.group().Members {
			if m.ID.Node == node {
				w.lastWrite[m.ID] = 0
			}
		}
		w.checkMajorities()
		return
	}
	w.downFor[node] = time.Hour
	f := w.currentReports()
	clear(w.downFor)
	if CheckReplaceable(f, node) == nil && slices.ContainsFunc(w.clusterMap.Nodes, func(n *kvdpb.Node) bool { return n.Id == node }) {
		w.join(node)
		w.recordMap()
	}
}

func (w *leaderRace) copyToLearners() {
	for i := range w.group().Members {
		if m := &w.group().Members[i]; w.responds(m.ID) && !m.Votes && m.BehindBytes > 0 {
			m.BehindBytes, w.lastWrite[m.ID] = 0, w.writes
		}
	}
}

// currentReports returns the present reports of the shards' leaders. The meta shard is always healthy.
func (w *leaderRace) currentReports() Facts {
	for w.applyNextStep(w.groups[metaShard]) {
	}
	leader := w.group().Leader
	f := w.facts()
	w.group().Leader = leader
	f.Groups[1] = w.groupSeenByLeader()
	return f
}

// plan changes the map once, based on a report that may be old.
func (w *leaderRace) plan() bool {
	f := w.latestReports
	f.Map = w.clusterMap
	next, _ := Plan(f)
	if next == nil {
		return false
	}
	if err := checkMap(next); err != nil && checkMap(w.clusterMap) == nil { // a node that has lost its disk leaves gaps
		w.recordFailure(err.Error())
	}
	w.clusterMap = next
	w.recordMap()
	return true
}

// recordMap records the map, and the replicas that it no longer wants.
func (w *leaderRace) recordMap() {
	w.oldMaps = append(w.oldMaps, w.clusterMap)
	for _, m := range w.group().Members {
		if !slices.ContainsFunc(w.clusterMap.Shards[0].Members, func(want *kvdpb.Member) bool { return idOf(want) == m.ID && !want.Leaving }) {
			w.unwanted[m.ID] = true
		}
	}
	for _, m := range w.clusterMap.Shards[0].Members {
		if m.Leaving {
			w.unwanted[idOf(m)] = true
		}
	}
}

func newRace(t *testing.T, r *rand.Rand, without string) *leaderRace {
	w := &leaderRace{simulation: newSimulation(t, 6, 1, 3), rng: r, omittedRule: without, lastWrite: map[member.ID]int{}, unwanted: map[member.ID]bool{}}
	w.clusterMap.Shards[0].Members = w.members(1)
	for _, n := range w.clusterMap.Nodes {
		w.firstReplica[n.Id] = 0
	}
	w.leaders = [2]*leaderChange{{id: w.group().Leader}, {id: w.group().Members[1].ID}}
	w.latestReports = w.currentReports()
	w.recordMap()
	w.commitWrite()
	return w
}

// runRace runs random events, then lets the shard settle, and returns what went wrong, or "".
func runRace(t *testing.T, r *rand.Rand, without string) string {
	w := newRace(t, r, without)
	for range 50 + r.IntN(200) {
		w.randomEvent()
		if w.violation != "" {
			return w.violation
		}
	}

	clear(w.downFor)
	for range 100 {
		w.copyToLearners()
		for range 4 {
			w.oldMaps = []*kvdpb.ClusterMap{w.clusterMap}
			w.advance(w.leaders[w.leaderIndex])
		}
		w.latestReports = w.currentReports()
		if next, open := Plan(w.latestReports); next == nil && len(open) == 0 && len(w.group().Members) == 3 {
			return w.violation
		}
		w.plan()
	}
	w.recordFailure("the shard does not come to rest")
	return w.violation
}

// TestTwoLeaders: leaders with old decisions do no harm, and each of the rules is necessary for that.
func TestTwoLeaders(t *testing.T) {
	const schedules, most = 1500, 10000
	r := seeded.Rand(t)
	for n := range schedules {
		if violation := runRace(t, r, ""); violation != "" {
			t.Fatalf("schedule %d: %s", n, violation)
		}
	}

	for _, rule := range []string{configurationFirst, newestMap, absentIsForgotten, numbersNotReused} {
		violation, n := "", 0
		for ; violation == "" && n < most; n++ {
			violation = runRace(t, r, rule)
		}
		t.Logf("unless %s: %s (schedule %d)", rule, violation, n)
		if violation == "" {
			t.Error("no schedule needs this rule")
		}
	}
}

// TestOutdatedLeaderDecision is a schedule that shows the need for the fifth rule, because few random ones do.
func TestOutdatedLeaderDecision(t *testing.T) {
	for without, left := range map[string]int{"": 3, sameConfiguration: 2} {
		w := newRace(t, seeded.Rand(t), without)
		w.applyStep(Step{Action: AddLearner, Member: member.ID{Node: "n4", Number: 1}})
		w.copyToLearners()
		w.applyStep(Step{Action: Promote, Member: member.ID{Node: "n4", Number: 1}})
		wants := func(leaving string) {
			w.clusterMap.Shards[0].Members = []*kvdpb.Member{{Node: "n1"}, {Node: "n2"}, {Node: "n3"}, {Node: "n4", Number: 1}}
			for _, m := range w.clusterMap.Shards[0].Members {
				m.Leaving = m.Node == leaving
			}
			w.recordMap()
		}

		first, second := w.leaders[0], w.leaders[1]
		wants("n3")
		for range 3 {
			w.advance(first) // it is about to remove n3
		}

		w.elect(second.id)
		wants("n4")
		for range 4 {
			w.advance(second) // it removes n4
		}

		w.elect(first.id)
		w.advance(first)
		if _, total := w.voters(w.group()); total != left {
			t.Errorf("without %q %d voters are left", without, total)
		}
	}
}
