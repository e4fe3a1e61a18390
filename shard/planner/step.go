package planner

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
)

// unreachableReplicaAfter is the time without messages after which a replica no longer counts as healthy. A leader receives
// messages from each replica several times a second.
const unreachableReplicaAfter = 2 * time.Second

// healthy reports whether a replica can acknowledge new entries immediately, and so take part in the next majority.
func (m Member) healthy() bool { return m.CaughtUp && m.UnreachableFor < unreachableReplicaAfter }

// electorate compares the voters of a group with those that the map wants.
type electorate struct {
	leader       member.ID
	voterCount   int
	healthyCount int      // healthy voters
	wantedCount  int      // how many replicas should vote
	staying      []Member // voters that should keep their vote
	outgoing     []Member // voters that should lose it
	ready        []Member // learners that should get a vote, and are healthy
	lagging      []Member // learners that should get a vote, and are not healthy yet
}

// NextStep returns the next change that brings a Raft group closer to the members that the map wants. The group's
// leader makes the change, and then calls NextStep again.
//
// Three rules keep the group available while its members change:
//
//   - A learner gets its vote only after it has caught up, and only if the group would survive its immediate failure.
//   - A healthy voter leaves after its successor got a vote. An unhealthy one leaves before.
//   - An even number of voters survives no more failures than one voter less. So it lasts only until the next step.
//
// voters is the result of MinVoters for the same map. The map may briefly want fewer, after a node has lost its
// disk and before its successor is chosen. That alone is no reason to remove a voter.
func NextStep(g Group, want []*kvdpb.Member, voters int) Step {
	wanted := make(map[member.ID]*kvdpb.Member, len(want))
	for _, m := range want {
		if m != nil && !m.Leaving {
			wanted[member.ID{Node: m.Node, Number: m.Number}] = m
		}
	}
	if len(wanted) == 0 {
		return Step{Blocked: "the cluster map assigns no replicas to this shard"}
	}

	have := make(map[member.ID]bool, len(g.Members))
	for _, m := range g.Members {
		have[m.ID] = true
		if wanted[m.ID] == nil && !m.Votes {
			return Step{Action: Remove, Member: m.ID}
		}
	}
	for _, m := range want {
		if id := idOf(m); wanted[id] != nil && !have[id] {
			return Step{Action: AddLearner, Member: id}
		}
	}

	e := newElectorate(g, wanted)
	if e.wantedCount == 0 {
		return Step{Blocked: "the cluster map assigns no voters to this shard"}
	}
	e.wantedCount = max(e.wantedCount, voters)

	step := e.next()
	if step.Action == Remove && wanted[step.Member] != nil {
		step.Action = Demote
	}
	return step
}

func idOf(m *kvdpb.Member) member.ID { return member.ID{Node: m.GetNode(), Number: m.GetNumber()} }

func newElectorate(g Group, wanted map[member.ID]*kvdpb.Member) electorate {
	e := electorate{leader: g.Leader}
	for _, m := range g.Members {
		if m.ID == g.Leader {
			m.CaughtUp = true
			m.UnreachableFor = 0
		}

		w := wanted[m.ID]
		votes := w != nil && !w.Learner
		if votes {
			e.wantedCount++
		}
		if m.Votes {
			e.voterCount++
			if m.healthy() {
				e.healthyCount++
			}
		}

		switch {
		case m.Votes && votes:
			e.staying = append(e.staying, m)
		case m.Votes:
			e.outgoing = append(e.outgoing, m)
		case votes && m.healthy():
			e.ready = append(e.ready, m)
		case votes:
			e.lagging = append(e.lagging, m)
		}
	}
	return e
}

func majority(voters int) int { return voters/2 + 1 }

// next returns the next change of the voters. It does not distinguish a demotion from a removal: NextStep does.
func (e electorate) next() Step {
	surplus := e.voterCount > e.wantedCount
	for _, m := range e.outgoing {
		if !m.healthy() && (surplus || len(e.ready) > 0) && e.healthyCount >= majority(e.voterCount-1) {
			return Step{Action: Remove, Member: m.ID}
		}
	}

	complete := len(e.ready)+len(e.lagging) == 0
	step := Step{}
	switch {
	case len(e.ready) > 0:
		step = e.promote()
	case len(e.lagging) > 0:
		step.Blocked = e.lagging[0].whyUnhealthy()
	}

	evenVoters := e.voterCount%2 == 0
	switch {
	case step.Action != NoAction:
	// A promotion or leadership transfer comes first.
	case surplus && (complete || evenVoters):
		return e.removeOutgoing()
	case complete && len(e.outgoing) > 0:
		step.Blocked = e.outgoing[0].ID.Node + " stays until another replica has replaced it"
	}
	return step
}

// removeOutgoing removes a healthy outgoing voter. The leader comes last, after it has transferred its leadership.
func (e electorate) removeOutgoing() Step {
	var out *Member
	for i, m := range e.outgoing {
		if !m.healthy() {
			continue
		}
		if out == nil || out.ID == e.leader {
			out = &e.outgoing[i]
		}
	}

	switch {
	case out == nil || e.healthyCount-1 < majority(e.voterCount-1):
		return Step{Blocked: e.whyWeak() + ", so the group still needs its outgoing replicas"}
	case out.ID != e.leader:
		return Step{Action: Remove, Member: out.ID}
	}
	return e.handOver()
}

// promote gives a vote to a learner that is ready, unless the group has to wait or to transfer its leadership first.
func (e electorate) promote() Step {
	next := e.ready[0]
	// If replaces is set, an outgoing voter is removed right after the promotion.
	replaces := len(e.outgoing) > 0 && e.voterCount >= e.wantedCount
	staysEven := e.voterCount%2 == 1 && !replaces && len(e.ready) == 1
	switch {
	case e.voterCount > 1 && e.healthyCount < majority(e.voterCount+1):
		reason := fmt.Sprintf("%s: promoting %s would make the quorum depend on the new replica", e.whyWeak(), next.ID.Node)
		return Step{Blocked: reason}
	case staysEven && e.wantedCount != e.voterCount+1:
		reason := next.ID.Node + " will be promoted together with the next replica"
		if len(e.lagging) > 0 {
			reason += ": " + e.lagging[0].whyUnhealthy()
		}
		return Step{Blocked: reason}
	}

	for _, m := range e.outgoing {
		if m.ID == e.leader {
			if step := e.handOver(); step.Action == TransferLeadership {
				return step
			}
		}
	}
	return Step{Action: Promote, Member: next.ID}
}

// handOver chooses the voter that takes over from an outgoing leader.
func (e electorate) handOver() Step {
	for _, m := range e.staying {
		if m.healthy() {
			return Step{Action: TransferLeadership, Member: m.ID}
		}
	}
	return Step{Blocked: e.whyWeak() + ", so none of the remaining replicas can lead"}
}

// whyWeak returns why the group is too weak for a change: the first voter that is not healthy, or too few voters.
func (e electorate) whyWeak() string {
	for _, m := range append(e.staying, e.outgoing...) {
		if !m.healthy() {
			return m.whyUnhealthy()
		}
	}
	return "there are too few voters"
}

// whyUnhealthy returns the reason why a replica is not healthy. The text has no changing parts such as a duration, see
// Plan.
func (m Member) whyUnhealthy() string {
	if m.UnreachableFor >= unreachableReplicaAfter {
		return m.ID.Node + " is unreachable"
	}
	return m.ID.Node + " is still receiving data"
}
