package planner

import (
	"fmt"
	"math/bits"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
)

// maxGroupSize is the number of replicas from which TestAllGroups forms its groups.
const maxGroupSize = 5

// replicaSet is a set of replicas, with one bit for each.
type replicaSet uint

func (s replicaSet) len() int       { return bits.OnesCount(uint(s)) }
func (s replicaSet) has(r int) bool { return s>>r&1 == 1 }
func letter(r int) string           { return string(rune('a' + r)) }

// each returns the replicas of the set.
func (s replicaSet) each() (replicas []int) {
	for r := range maxGroupSize {
		if s.has(r) {
			replicas = append(replicas, r)
		}
	}
	return replicas
}

// spareVoters returns how many more voters may fail before the group stops.
func spareVoters(voters, dead replicaSet) int { return (voters &^ dead).len() - voters.len()/2 - 1 }

// TestAllGroups starts from all groups of up to 5 replicas, with each possible leader and each combination of dead
// replicas, and follows NextStep to each set of voters that the map could want. No step may reduce the number of
// failures that the group survives, except for the last steps to a smaller group. The group must reach its goal
// whenever a search over all safe steps finds a way.
func TestAllGroups(t *testing.T) {
	const all = replicaSet(1<<maxGroupSize - 1)
	walks, arrived := 0, 0

	for voters := replicaSet(1); voters <= all; voters++ {
		for wanted := replicaSet(1); wanted <= all; wanted++ {
			for dead := replicaSet(0); dead <= all; dead++ {
				if spareVoters(voters, dead) < 0 {
					continue // it has no leader
				}
				for _, leader := range (voters &^ dead).each() {
					end, err := followSteps(voters, wanted, dead, leader)
					if err == nil && end != wanted && reachable(voters, wanted, dead) {
						err = fmt.Errorf("it stops at %05b, though there is a way", end)
					}
					if err != nil {
						t.Fatalf("voters %05b, wanted %05b, dead %05b, leader %d: %v", voters, wanted, dead, leader, err)
					}

					walks++
					if end == wanted {
						arrived++
					}
				}
			}
		}
	}
	t.Logf("%d of %d groups arrived", arrived, walks)
}

// followSteps follows NextStep until there is none, and returns the voters at the end.
func followSteps(voters, wanted, dead replicaSet, leader int) (replicaSet, error) {
	learners := replicaSet(0)
	for range 4 * maxGroupSize {
		step := NextStep(groupOf(voters, learners, dead, leader), wantedOf(wanted), wanted.len())
		if step.Action == NoAction {
			if voters == wanted && step.Blocked != "" {
				return voters, fmt.Errorf("it has arrived, and waits: %s", step.Blocked)
			} else if voters != wanted && step.Blocked == "" {
				return voters, fmt.Errorf("it stops at %05b without a reason", voters)
			}
			return voters, nil
		}

		r := int(step.Member.Node[0] - 'a')
		before := voters
		switch step.Action {
		case AddLearner:
			learners |= 1 << r
			continue
		case TransferLeadership:
			if !voters.has(r) || dead.has(r) {
				return voters, fmt.Errorf("%d cannot lead", r)
			}
			leader = r
			continue
		case Promote:
			voters |= 1 << r
			if dead.has(r) || voters == before {
				return voters, fmt.Errorf("%d was promoted", r)
			}
			if spareVoters(voters, dead|1<<r) < 0 && before.len() > 1 {
				return voters, fmt.Errorf("the group depends on %d, which is new", r)
			}
		case Remove:
			voters &^= 1 << r
			if r == leader {
				return voters, fmt.Errorf("the leader removed itself")
			}
		}

		if wanted&^voters != 0 && spareVoters(voters, dead) < spareVoters(before, dead) {
			return voters, fmt.Errorf("%05b has fewer spare voters than %05b", voters, before)
		}
		if voters.len() < min(wanted.len(), before.len()) && (wanted&^voters&^dead == 0 || !dead.has(r)) {
			return voters, fmt.Errorf("%d went without a successor", r)
		}
	}
	return voters, fmt.Errorf("it does not come to rest")
}

// reachable searches all safe sequences of steps from the present voters to the wanted ones. A step is not safe if the
// group survives fewer failures before all wanted replicas vote, if the group depends on a new replica, or if a living
// voter leaves without a successor.
func reachable(voters, wanted, dead replicaSet) bool {
	seen, next := map[replicaSet]bool{voters: true}, []replicaSet{voters}
	for len(next) > 0 {
		from := next[0]
		next = next[1:]

		for r := range maxGroupSize {
			to := from ^ 1<<r
			safe := spareVoters(to, dead) >= 0
			if to.has(r) {
				safe = safe && wanted.has(r) && !dead.has(r) && (from.len() == 1 || spareVoters(to, dead|1<<r) >= 0)
			} else {
				safe = safe && !wanted.has(r) && (wanted&^from == 0 || spareVoters(to, dead) >= spareVoters(from, dead)) &&
					(to.len() >= wanted.len() || (dead.has(r) && wanted&^from&^dead != 0))
			}
			if safe && !seen[to] {
				seen[to], next = true, append(next, to)
			}
		}
	}
	return seen[wanted]
}

func groupOf(voters, learners, dead replicaSet, leader int) Group {
	g := Group{Leader: member.ID{Node: letter(leader)}}
	for _, r := range (voters | learners).each() {
		m := Member{ID: member.ID{Node: letter(r)}, Votes: voters.has(r), CaughtUp: !dead.has(r)}
		if dead.has(r) {
			m.UnreachableFor = time.Minute
		}
		g.Members = append(g.Members, m)
	}
	return g
}

func wantedOf(wanted replicaSet) (members []*kvdpb.Member) {
	for _, r := range wanted.each() {
		members = append(members, &kvdpb.Member{Node: letter(r)})
	}
	return members
}
