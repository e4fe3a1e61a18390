package meta

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/planner"
)

// inspectionsOf returns the responses of some nodes of a cluster of five. Each data shard has three replicas: shard i is
// on node i and the next two.
func inspectionsOf(alive ...string) []*kvdpb.Inspection {
	m := BootstrapPlan{Members: []string{"n1", "n2", "n3", "n4", "n5"}, Shards: 5, Replicas: 3}.ClusterMap(nil)
	m.Epoch = 7
	m.ClusterId = "c"
	m.FeatureLevel = level.Oldest

	var resps []*kvdpb.Inspection
	for i, node := range alive {
		NodeByID(m, node).Incarnation = uint64(i + 1)
		in := &kvdpb.Inspection{Node: node, Incarnation: uint64(i + 1), Map: m, FeatureLevel: level.Oldest, Revision: uint64(100 + i)}
		for shard := range uint32(6) {
			r := &kvdpb.Remains{Shard: shard, LastTerm: 3, LastIndex: 10}
			r.Voters = MembersOfShard(m, shard)
			if slices.ContainsFunc(r.Voters, func(v *kvdpb.Member) bool { return v.Node == node }) {
				in.Replicas = append(in.Replicas, r)
			}
		}
		resps = append(resps, in)
	}
	return resps
}

// remainsOf returns what a node reports about a shard.
func remainsOf(resps []*kvdpb.Inspection, node string, shard uint32) *kvdpb.Remains {
	for _, in := range resps {
		for _, r := range in.Replicas {
			if in.Node == node && r.Shard == shard {
				return r
			}
		}
	}
	return nil
}

func mustPlanRecovery(t *testing.T, resps []*kvdpb.Inspection) *kvdpb.RecoveryPlan {
	t.Helper()
	p, err := PlanRecovery(resps, time.UnixMilli(1000))
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// TestRecoveryPlanOfEachPair: whichever two of five nodes survive, the plan has exactly the shards that have lost their
// majority.
func TestRecoveryPlanOfEachPair(t *testing.T) {
	nodes := []string{"n1", "n2", "n3", "n4", "n5"}
	for i, a := range nodes {
		for _, b := range nodes[i+1:] {
			var got []string
			for _, s := range mustPlanRecovery(t, inspectionsOf(a, b)).Shards {
				got = append(got, fmt.Sprintf("%d on %s", s.Shard, s.Node))
				if s.Empty {
					got[len(got)-1] += ", empty"
				}
			}

			want := []string{"0 on " + a}
			begun := 0
			for shard := range 5 {
				replicas := []string{nodes[shard], nodes[(shard+1)%5], nodes[(shard+2)%5]}
				switch hasA, hasB := slices.Contains(replicas, a), slices.Contains(replicas, b); {
				case hasA && hasB:
				case hasA:
					want = append(want, fmt.Sprintf("%d on %s", shard+1, a))
				case hasB:
					want = append(want, fmt.Sprintf("%d on %s", shard+1, b))
				default:
					want = append(want, fmt.Sprintf("%d on %s, empty", shard+1, []string{a, b}[begun%2]))
					begun++
				}
			}

			if !slices.Equal(got, want) {
				t.Errorf("with %s and %s: %q, want %q", a, b, got, want)
			}
		}
	}
}

// TestRecoveryPlanNeedsNoneWithMajorities: while all shards have a majority, the plan is empty.
func TestRecoveryPlanNeedsNoneWithMajorities(t *testing.T) {
	if p := mustPlanRecovery(t, inspectionsOf("n1", "n2", "n3", "n4")); len(p.Shards)+len(p.Lost) > 0 {
		t.Errorf("four of five nodes are there, and the plan is %v", p)
	}
}

// TestRecoveryPlanTakesTheNewestLog: as in an election, the log with the highest term wins, even over a longer one.
func TestRecoveryPlanTakesTheNewestLog(t *testing.T) {
	resps := inspectionsOf("n1", "n2")
	remainsOf(resps, "n1", ShardID).LastIndex = 99
	remainsOf(resps, "n2", ShardID).LastTerm = 4
	s := mustPlanRecovery(t, resps).Shards[0]
	if s.Node != "n2" || s.LastIndex != 10 || !slices.Equal(s.Behind, []string{"n1"}) || !slices.Equal(s.Lost, []string{"n3", "n4", "n5"}) {
		t.Errorf("the plan goes on with %v", s)
	}
}

// TestRecoveryPlanGoesOnAboveAll: the plan skips all revisions, epochs and terms that the lost nodes may have used.
func TestRecoveryPlanGoesOnAboveAll(t *testing.T) {
	p := mustPlanRecovery(t, inspectionsOf("n1", "n2"))
	if p.Revision != 101+1000<<12 || p.Epoch != 1<<32 || p.MadeMs != 1000 {
		t.Errorf("the plan goes on at revision %d, epoch %d", p.Revision, p.Epoch)
	}
	if lost := p.Lost; len(lost) != 3 || lost[0].Node != "n3" {
		t.Errorf("given up: %v", lost)
	}
}

// TestRecoveryPlanOfTornTransactions: a transaction is torn if the recovered anchor has lost the decision, or a
// recovered participant has lost its part.
func TestRecoveryPlanOfTornTransactions(t *testing.T) {
	resps := inspectionsOf("n1", "n2") // shard 1 has a majority; 2, 4 and 5 have one replica left, 3 has none
	prepared := func(id string, anchor uint32) *kvdpb.OpenTxn { return &kvdpb.OpenTxn{Id: id, Anchor: anchor} }
	decided := func(id string, anchor, participant uint32) *kvdpb.OpenTxn {
		return &kvdpb.OpenTxn{Id: id, Anchor: anchor, Participants: []uint32{participant}}
	}

	remainsOf(resps, "n1", 1).Txns = []*kvdpb.OpenTxn{
		prepared("of a lost anchor", 3), prepared("of an anchor that knows", 2), decided("known to both", 1, 4), decided("torn", 1, 2),
	}
	remainsOf(resps, "n2", 2).Txns = []*kvdpb.OpenTxn{decided("of an anchor that knows", 2, 1), prepared("of an anchor that lives", 1)}
	remainsOf(resps, "n1", 4).Txns = []*kvdpb.OpenTxn{prepared("known to both", 1)}
	executed := decided("executed on both", 1, 2) // the recovered shard 2 has executed its part
	executed.Revision, remainsOf(resps, "n2", 2).Executed = 40, 50
	remainsOf(resps, "n1", 1).Txns = append(remainsOf(resps, "n1", 1).Txns, executed)
	remainsOf(resps, "n1", 1).Torn = []*kvdpb.OpenTxn{{Id: "over", Anchor: 1, Keys: [][]byte{[]byte("a")}}}
	remainsOf(resps, "n2", 1).Torn = []*kvdpb.OpenTxn{{Id: "over", Anchor: 1, Keys: [][]byte{[]byte("a"), []byte("b")}}}
	remainsOf(resps, "n2", 1).MoreTorn = 7

	plan := mustPlanRecovery(t, resps)
	var torn []string
	for _, txn := range plan.Torn {
		torn = append(torn, fmt.Sprintf("%s %s", txn.Id, bytes.Join(txn.Keys, []byte(" "))))
	}
	if want := []string{"of a lost anchor ", "over a b", "torn "}; !slices.Equal(torn, want) || plan.MoreTorn != 7 {
		t.Errorf("torn: %q and %d more, want %q", torn, plan.MoreTorn, want)
	}
}

// TestNoRecoveryPlan: there is no plan if a node is only unreachable for the operator, or if the responses contradict
// each other. The error says what would help.
func TestNoRecoveryPlan(t *testing.T) {
	for name, c := range map[string]struct {
		spoil func(resps []*kvdpb.Inspection)
		want  string
	}{
		"a node is heard": {func(resps []*kvdpb.Inspection) {
			resps[0].Hears = []string{"n2", "n4"}
		}, "node n4 is not lost: node n1 has just received messages from it"},
		"another cluster":    {func(resps []*kvdpb.Inspection) { resps[1].Map = &kvdpb.ClusterMap{ClusterId: "d"} }, "different clusters"},
		"an earlier release": {func(resps []*kvdpb.Inspection) { resps[1].FeatureLevel = 0 }, "node n2 runs an earlier release"},
		"no map":             {func(resps []*kvdpb.Inspection) { resps[0].Map, resps[1].Map = nil, nil }, "no reachable node has a cluster map"},
	} {
		resps := inspectionsOf("n1", "n2")
		c.spoil(resps)
		if _, err := PlanRecovery(resps, time.Now()); !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestRecoveryPlanFits: a plan is rejected after a relevant change of the cluster, but not after it was started or
// carried out itself.
func TestRecoveryPlanFits(t *testing.T) {
	for name, c := range map[string]struct {
		change func(resps []*kvdpb.Inspection) []*kvdpb.Inspection
		want   string // part of the error; empty if the plan is valid
	}{
		"nothing":              {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection { return resps }, ""},
		"a lost node has come": {func([]*kvdpb.Inspection) []*kvdpb.Inspection { return inspectionsOf("n1", "n2", "n5") }, "node n5 has come back"},
		"a lost node is heard": {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection {
			resps[1].Hears = []string{"n3"}
			return resps
		}, "node n3 is not lost"},
		"a survivor has more": {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection {
			remainsOf(resps, "n2", 2).LastIndex++
			return resps
		}, "the log of shard 2 on node"},
		"one more is gone": {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection { return resps[:1] }, "shard 0 has lost its replica on node n2"},
		"another recovery": {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection {
			resps[0].Map.Generation = 9
			return resps
		}, "recovered with a different plan"},
		"the meta shard is begun": {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection {
			remainsOf(resps, "n1", 0).Number, remainsOf(resps, "n1", 0).Leads = 9, true
			return resps
		}, ""},
		"it is carried out": {func(resps []*kvdpb.Inspection) []*kvdpb.Inspection {
			resps[0].Map.Generation, resps[0].Map.Nodes = mustPlanRecovery(t, resps).Revision, resps[0].Map.Nodes[:2]
			remainsOf(resps, "n1", 4).LastIndex = 99
			return resps
		}, ""},
	} {
		plan := mustPlanRecovery(t, inspectionsOf("n1", "n2"))
		err := CheckRecoveryPlan(plan, c.change(inspectionsOf("n1", "n2")))
		if (c.want == "" && err != nil) || (c.want != "" && (!errors.Is(err, ErrRejected) || !regexp.MustCompile(c.want).MatchString(err.Error()))) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestRecoveryPlanKnowsNewerReplicas: the only surviving replica of shard 1 is on n1, which was partitioned when n4
// replaced it. n4 has all data. So there is no plan while n4 runs. Otherwise, the plan lists n4 among the lost nodes.
func TestRecoveryPlanKnowsNewerReplicas(t *testing.T) {
	resps := inspectionsOf("n1", "n5")
	m := resps[0].Map
	m.Shards[0].Members = []*kvdpb.Member{{Node: "n2"}, {Node: "n3"}, {Node: "n4", Number: 7}}
	if s := mustPlanRecovery(t, resps).Shards[1]; s.Shard != 1 || s.Node != "n1" || !slices.Equal(s.Lost, []string{"n2", "n3", "n4"}) {
		t.Errorf("the plan is %v", s)
	}
	resps[1].Hears = []string{"n4"}
	if p, err := PlanRecovery(resps, time.Now()); !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), "node n4 is not lost") {
		t.Errorf("n4 runs, and the plan is %v, %v", p, err)
	}
}

// TestRecoveryPlanWithoutEarlierReleases: an unreachable node of the first release is given up even if no lost shard was
// on it.
func TestRecoveryPlanWithoutEarlierReleases(t *testing.T) {
	resps := inspectionsOf("n1", "n2", "n3")
	m := resps[0].Map
	for _, n := range m.Nodes {
		n.FeatureLevel = level.Oldest
	}
	NodeByID(m, "n5").FeatureLevel = 0
	m.Shards = m.Shards[3:4] // the shard on n4, n5 and n1
	if lost := namesOf(mustPlanRecovery(t, resps).Lost); !slices.Equal(lost, []string{"n4", "n5"}) {
		t.Errorf("given up: %v", lost)
	}
	m.Shards[0].Replicas = []string{"n4", "n1"}
	remainsOf(resps, "n1", 4).Voters = []*kvdpb.Member{{Node: "n4"}, {Node: "n1"}}
	if lost := namesOf(mustPlanRecovery(t, resps).Lost); !slices.Equal(lost, []string{"n4", "n5"}) {
		t.Errorf("n5 has nothing of the shard, and given up are %v", lost)
	}
}

// TestNoRecoveryPlanWithClosedReplicas: there is no plan while a node responds but has not opened its replica, which
// may have all data.
func TestNoRecoveryPlanWithClosedReplicas(t *testing.T) {
	resps := inspectionsOf("n1", "n2")
	resps[0].Replicas = slices.DeleteFunc(resps[0].Replicas, func(r *kvdpb.Remains) bool { return r.Shard == 5 })
	if p, err := PlanRecovery(resps, time.Now()); !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), "n1 has not opened its replica of shard 5") {
		t.Errorf("the plan is %v, %v", p, err)
	}
}

// TestSecondRecoveryLeavesTheFirst: a second recovery does not change a shard that is still completing the first one.
// Other surviving replicas of a lost shard stay until the shard has a leader.
func TestSecondRecoveryLeavesTheFirst(t *testing.T) {
	resps := inspectionsOf("n1", "n2")
	plan, m := mustPlanRecovery(t, resps), resps[0].Map
	m.Shards[0].Members = []*kvdpb.Member{{Node: "n1", Number: 9, Alone: 1 << 32}}
	m.Shards[1].Members = []*kvdpb.Member{{Node: "n1"}, {Node: "n2"}, {Node: "n3"}}
	if err := applyRecoveryPlan(m, plan, 77); err != nil {
		t.Fatal(err)
	}
	if members := m.Shards[0].Members; len(members) != 1 || members[0].Alone != 1<<32 {
		t.Errorf("shard 1, which is not in the plan, has %v", members)
	}
	members := m.Shards[1].Members
	if len(members) != 2 || members[0].Node != "n1" || !members[0].Leaving || members[1].Node != "n2" || members[1].Alone != plan.Epoch {
		t.Errorf("shard 2 has %v", members)
	}
}

// TestRecoveryGivesNoNumberTwice: a later map that is lost may have used further numbers for moves and replicas.
func TestRecoveryGivesNoNumberTwice(t *testing.T) {
	resps := inspectionsOf("n1", "n2")
	plan, m := mustPlanRecovery(t, resps), resps[0].Map
	m.LastMove, m.LastReplica = 3, 90
	if err := applyRecoveryPlan(m, plan, 77); err != nil {
		t.Fatal(err)
	}
	if m.LastMove < RecoveryNumberGap || m.LastReplica < RecoveryNumberGap {
		t.Errorf("the next numbers are above %d for moves, and %d for replicas", m.LastMove, m.LastReplica)
	}
}

// TestRemoveAfterRecovery: removing a node that a recovery has given up is not an error.
func TestRemoveAfterRecovery(t *testing.T) {
	resps := inspectionsOf("n1", "n2")
	m := resps[0].Map
	if err := applyRecoveryPlan(m, mustPlanRecovery(t, resps), 77); err != nil {
		t.Fatal(err)
	}
	facts := planner.Facts{Map: m, Now: time.Now()}
	if next, err := planner.SetNodeState(facts, "n3", kvdpb.Wish_STATE_LEAVING); err != nil || next != nil {
		t.Errorf("n3 is removed again: %v, %v", next, err)
	}
	if _, err := planner.SetNodeState(facts, "n33", kvdpb.Wish_STATE_LEAVING); err == nil {
		t.Error("a node that never was can be removed")
	}
}

// TestRecoveryPlanNamesAllLostNodes: an operator has edited the plan, so that it lacks a node on which shards have lost
// replicas.
func TestRecoveryPlanNamesAllLostNodes(t *testing.T) {
	resps := inspectionsOf("n1", "n2")
	plan := mustPlanRecovery(t, resps)
	n5 := plan.Lost[2]
	plan.Lost = plan.Lost[:2]
	if err := CheckRecoveryPlan(plan, resps); !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), "on node n5, which the plan does not list as lost") {
		t.Errorf("without n5: %v", err)
	}
	plan.Lost = append(plan.Lost, n5)
	resps[0].Map.Generation = plan.Revision // the plan without n5 was carried out
	resps[0].Map.Nodes = slices.DeleteFunc(resps[0].Map.Nodes, func(n *kvdpb.Node) bool { return n.Id == "n3" || n.Id == "n4" })
	if err := CheckRecoveryPlan(plan, resps); !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), "node n5 is still a member") {
		t.Errorf("carried out without n5: %v", err)
	}
}

// TestRecoveryPlanAfterLostDisk: n3 has lost its disk, and has come back empty. Before it gets a new replica of shard
// 1, n2 is lost for good. The shard can continue with n1, without stopping n3.
func TestRecoveryPlanAfterLostDisk(t *testing.T) {
	resps := inspectionsOf("n1", "n3", "n4", "n5")
	m := resps[0].Map
	m.MetaMembers = append(MembersOfShard(m, ShardID), &kvdpb.Member{Node: "n3", Number: 9, Learner: true})
	m.Shards[0].Members = []*kvdpb.Member{{Node: "n1"}, {Node: "n2"}, {Node: "n3", Leaving: true}}
	resps[1].Replicas = slices.DeleteFunc(resps[1].Replicas, func(r *kvdpb.Remains) bool { return r.Shard == 1 })
	p := mustPlanRecovery(t, resps)
	i := slices.IndexFunc(p.Shards, func(s *kvdpb.LostShard) bool { return s.Shard == 1 })
	if i < 0 || p.Shards[i].Node != "n1" || !slices.Equal(p.Shards[i].Lost, []string{"n2"}) {
		t.Errorf("the plan is %v", p)
	}
	if lost := namesOf(p.Lost); !slices.Equal(lost, []string{"n2"}) {
		t.Errorf("given up: %v", lost)
	}
}
