package planner

import (
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
)

// TestReplaceLiving: n4 replaces n3, which leads. At no time would a single failure stop the group.
func TestReplaceLiving(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3"}, leader: "n3"}
	w.setWanted("n1", "n2", "-n3", "n4")
	w.expectStep(AddLearner, "n4")
	w.expectBlocked("n4 is still receiving data")
	w.setCaughtUp("n4")
	w.expectStep(TransferLeadership, "n1")
	w.expectStep(Promote, "n4")
	w.expectStep(Remove, "n3")
	w.expectDone()
}

// TestReplaceDead: n4 replaces n3, which is dead. n3 leaves first, because a group of four with a dead voter would
// depend on n4, which is new.
func TestReplaceDead(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3"}, leader: "n1", dead: "n3"}
	w.setWanted("n1", "n2", "-n3", "n4")
	w.expectStep(AddLearner, "n4")
	w.expectBlocked("n4 is still receiving data")
	w.setCaughtUp("n4")
	w.expectStep(Remove, "n3")
	w.expectStep(Promote, "n4")
	w.expectDone()
}

// TestReplaceWiped: a node that has lost its disk gets a new replica in place of the old one.
func TestReplaceWiped(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3"}, leader: "n1", dead: "n3"}
	w.setWanted("n1", "n2", "-n3", "n3/57")
	w.expectStep(AddLearner, "n3/57")
	w.setCaughtUp("n3/57")
	w.expectStep(Remove, "n3")
	w.expectStep(Promote, "n3/57")
	w.expectDone()
}

// TestGrowGroup: a group grows from one voter to three. Two voters are less reliable than one, so both new replicas get
// their votes together.
func TestGrowGroup(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1"}, leader: "n1"}
	w.setWanted("n1", "n2", "n3")
	w.expectStep(AddLearner, "n2")
	w.expectStep(AddLearner, "n3")
	w.setCaughtUp("n2")
	w.expectBlocked("n2 will be promoted together with the next replica: n3 is still receiving data")
	w.setCaughtUp("n3")
	w.expectStep(Promote, "n2")
	w.expectStep(Promote, "n3")
	w.expectDone()
}

// TestReplaceOnlyOne: a shard with a single replica moves to another node.
func TestReplaceOnlyOne(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1"}, leader: "n1"}
	w.setWanted("-n1", "n2")
	w.expectStep(AddLearner, "n2")
	w.setCaughtUp("n2")
	w.expectStep(Promote, "n2")
	w.expectStep(TransferLeadership, "n2")
	w.expectStep(Remove, "n1")
	w.expectDone()
}

// TestLearnersNeverVote: learners in the map get no vote, and lose it if they have one.
func TestLearnersNeverVote(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3", "n4"}, leader: "n4"}
	w.setWanted("n1", "n2", "n3", "~n4", "~n5")
	w.expectStep(AddLearner, "n5")
	w.setCaughtUp("n5")
	w.expectStep(TransferLeadership, "n1")
	w.expectStep(Demote, "n4")
	w.expectDone()
}

// TestUnknownReplicasAreRemoved: replicas that the map no longer has are removed, unless the map has no members at all.
func TestUnknownReplicasAreRemoved(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3", "n4/9"}, leader: "n1"}
	w.setWanted("n1", "n2", "n3")
	w.expectStep(Remove, "n4/9")
	w.expectDone()
	w.setWanted()
	w.expectBlocked("the cluster map assigns no replicas to this shard")
}

// TestWaitsForTheDead: a living replica does not move while another voter is dead, because the group would depend on n1
// and n4.
func TestWaitsForTheDead(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3"}, leader: "n1", dead: "n2"}
	w.setWanted("n1", "n2", "-n3", "n4")
	w.expectStep(AddLearner, "n4")
	w.setCaughtUp("n4")
	w.expectBlocked("n2 is unreachable: promoting n4 would make the quorum depend on the new replica")
}

// TestNoSuccessorYet: a living voter stays until the map has a successor for it. Without the voter, the next failure
// would stop the shard.
func TestNoSuccessorYet(t *testing.T) {
	w := groupTest{t: t, voters: []string{"n1", "n2", "n3"}, leader: "n1"}
	w.setWanted("n1", "n2", "-n3")
	w.wantedVoters = 3
	w.expectBlocked("n3 stays until another replica has replaced it")
}

// groupTest is a group whose steps a test follows one by one.
type groupTest struct {
	t            *testing.T
	voters       []string
	learners     []string
	behind       map[string]bool
	leader, dead string
	members      []*kvdpb.Member
	wantedVoters int // number of replicas that should vote
}

// setWanted sets the members in the map: "-n1" is leaving, "~n1" is a learner.
func (w *groupTest) setWanted(names ...string) {
	w.members, w.wantedVoters = nil, 0
	for _, name := range names {
		id := member.Parse(strings.TrimLeft(name, "-~"))
		w.members = append(w.members, &kvdpb.Member{
			Node:    id.Node,
			Number:  id.Number,
			Leaving: name[0] == '-',
			Learner: name[0] == '~',
		})
		if name[0] != '-' && name[0] != '~' {
			w.wantedVoters++
		}
	}
}

func (w *groupTest) setCaughtUp(name string) { w.behind[name] = false }

func (w *groupTest) next() Step {
	g := Group{Shard: 1, Leader: member.Parse(w.leader)}
	for i, name := range append(append([]string{}, w.voters...), w.learners...) {
		m := Member{ID: member.Parse(name), Votes: i < len(w.voters), CaughtUp: true}
		if w.behind[name] {
			m.CaughtUp, m.BehindBytes = false, 7<<20
		}
		if name == w.dead {
			m.CaughtUp, m.UnreachableFor = false, 4*time.Minute
		}
		g.Members = append(g.Members, m)
	}
	return NextStep(g, w.members, w.wantedVoters)
}

func (w *groupTest) expectStep(do Action, name string) {
	w.t.Helper()
	if got, want := w.next(), (Step{Action: do, Member: member.Parse(name)}); got != want {
		w.t.Fatalf("the next step is %+v, want %+v", got, want)
	}

	without := func(names []string) (rest []string) {
		for _, n := range names {
			if n != name {
				rest = append(rest, n)
			}
		}
		return rest
	}

	switch do {
	case AddLearner:
		w.learners = append(w.learners, name)
		if w.behind == nil {
			w.behind = map[string]bool{}
		}
		w.behind[name] = true
	case Promote:
		w.learners, w.voters = without(w.learners), append(w.voters, name)
	case Demote:
		w.voters, w.learners = without(w.voters), append(w.learners, name)
	case Remove:
		w.voters, w.learners = without(w.voters), without(w.learners)
	case TransferLeadership:
		w.leader = name
	}
}

func (w *groupTest) expectBlocked(reason string) {
	w.t.Helper()
	if got, want := w.next(), (Step{Blocked: reason}); got != want {
		w.t.Fatalf("the next step is %+v, want %+v", got, want)
	}
}

func (w *groupTest) expectDone() { w.t.Helper(); w.expectBlocked("") }
