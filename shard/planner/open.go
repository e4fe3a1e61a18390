package planner

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Values of kvdpb.OpenWork.Doing.
const (
	beginning = "begins"  // a new shard is about to start, or slots are about to move
	copying   = "copies"  // a new replica is receiving the data
	changing  = "changes" // the group's leader is about to change its members
	waiting   = "waits"   // the reason is in OpenWork.Why
)

// Activities lists all values of kvdpb.OpenWork.Doing.
var Activities = []string{beginning, copying, changing, waiting}

// pausedReason is the reason why no new change starts while the policy says so.
const pausedReason = "the plan is paused: run `kvctl plan resume`"

// maxLookahead limits how many future changes of the map AllOpenWork applies.
const maxLookahead = 100

// AllOpenWork returns the open work including changes that the planner has yet to make in the map. It finds them by
// applying the next plans in advance, as if the planner were not paused.
func AllOpenWork(f Facts) []*kvdpb.OpenWork {
	var begun []*kvdpb.OpenWork // work that continues while the planner is paused
	isPaused := f.Map.GetPolicy().GetPaused()
	if isPaused {
		_, begun = Plan(f)
		f.Map = proto.CloneOf(f.Map)
		f.Map.Policy.Paused = false
	}

	for range maxLookahead {
		next, _ := Plan(f)
		if next == nil {
			break
		}
		f.Map = next
	}

	_, open := Plan(f)
	for _, w := range open {
		same := func(b *kvdpb.OpenWork) bool {
			return b.Shard == w.Shard && b.From == w.From && b.To == w.To && b.ToShard == w.ToShard && b.Cause == w.Cause
		}
		if i := slices.IndexFunc(begun, same); i >= 0 {
			w.Doing = begun[i].Doing
			w.Why = begun[i].Why
		} else if isPaused {
			w.Doing = waiting
			w.Why = pausedReason
		}
	}
	return open
}

// openWork returns all differences between the map and the cluster.
func (c *cluster) openWork() (work []*kvdpb.OpenWork) {
	for _, s := range c.shards {
		work = append(work, c.openMembers(s)...)
	}
	work = append(work, c.openMoves()...)
	return slices.Concat(work, c.loadAdvice(), c.gatherAdvice())
}

// openMembers returns the open work on a shard's replicas.
func (c *cluster) openMembers(s *shard) (work []*kvdpb.OpenWork) {
	if s.group == nil && s.pendingFounder() != nil {
		return []*kvdpb.OpenWork{{Shard: s.id, To: s.pendingFounder().Node, Doing: beginning}}
	}
	if s.group == nil {
		reason := fmt.Sprintf("none of its replicas on %s has reported as leader yet", joinNames(s.voterNodes))
		unreachable := c.notReporting(s.voterNodes)
		quorumLost := len(unreachable) > 0 && 2*len(unreachable) >= len(s.voterNodes)
		if quorumLost {
			reason = fmt.Sprintf("%s are unreachable. If they are permanently lost, see `kvctl recover`", joinNames(unreachable))
		}
		return []*kvdpb.OpenWork{{Shard: s.id, Doing: waiting, Why: reason}}
	}

	size := c.facts.Nodes[s.group.Leader.Node].Replicas[s.id]
	if s.settled() {
		return c.unstartedReplicas(s, size)
	}

	var gone []string // nodes that lose their replica, not yet paired with a new one
	for _, r := range s.members {
		if r.leaving {
			gone = append(gone, r.Node)
		}
	}

	step := NextStep(*s.group, s.toMembers(), MinVoters(c.facts.Map, s.id))
	doing := changing // even if there is no step, and only the map has to be updated
	if step.Blocked != "" {
		doing = waiting
	}

	for _, r := range s.stayingMembers() {
		if !s.isJoining(r) {
			continue
		}
		w := &kvdpb.OpenWork{
			Shard: s.id,
			To:    r.Node,
			Doing: doing,
			Why:   step.Blocked,
			Of:    size,
		}
		if len(gone) > 0 {
			w.From = gone[0]
			gone = gone[1:]
		}

		switch {
		case !r.inGroup || r.reported.CaughtUp:
			// The replica is waiting for a membership change, not for data.
		case c.byName[r.Node] != nil && c.byName[r.Node].diskFull:
			w.Doing = waiting
			w.Why = diskFullReason(r.Node)
		case r.reported.UnreachableFor < unreachableReplicaAfter:
			w.Doing = copying
			w.Why = ""
		case !r.offline:
			w.Doing = waiting
			w.Why = "the replica is not responding yet"
		}
		if r.inGroup {
			w.Copied = size - min(size, r.reported.BehindBytes)
		}
		work = append(work, w)
	}

	for _, name := range gone {
		work = append(work, &kvdpb.OpenWork{
			Shard: s.id,
			From:  name,
			Doing: doing,
			Why:   step.Blocked,
		})
	}
	return work
}

// notReporting returns the given nodes that have not reported for notReportingAfter.
func (c *cluster) notReporting(names []string) (unreachable []string) {
	for _, name := range names {
		if n, known := c.facts.Nodes[name]; !known || n.UnreachableFor >= notReportingAfter {
			unreachable = append(unreachable, name)
		}
	}
	return unreachable
}

// unstartedReplicas returns the replica additions and replacements that a settled shard needs but has not started.
func (c *cluster) unstartedReplicas(s *shard, size uint64) (work []*kvdpb.OpenWork) {
	if s.id == metaShard {
		return nil
	}
	addWaiting := func(from, why string) {
		work = append(work, &kvdpb.OpenWork{
			Shard: s.id,
			From:  from,
			Doing: waiting,
			Why:   why,
			Of:    size,
		})
	}

	for _, r := range s.stayingMembers() {
		switch {
		case c.isLeaving(r.Node), r.dead && !c.outage:
			addWaiting(r.Node, c.whyNoNewReplica(s))
		case r.dead:
			addWaiting(r.Node, outageReason)
		}
	}
	for range c.wantedReplicas - len(s.stayingMembers()) {
		addWaiting("" /* from */, c.whyNoNewReplica(s))
	}
	return work
}

// whyNoNewReplica returns the reason why a shard does not get a new replica now.
func (c *cluster) whyNoNewReplica(s *shard) string {
	switch {
	case c.facts.Map.GetPolicy().GetPaused():
		return pausedReason
	case c.bestNode(s, nil /* moving */) != nil:
		return "queued behind other replica changes"
	}
	return c.whyNoNode(s)
}

// whyNoNode returns the reason why no node can take a replica of a shard.
func (c *cluster) whyNoNode(s *shard) string {
	for _, n := range c.nodes {
		switch reason := n.whyNoReplicas(); {
		case s.memberOn(n.name) != nil || c.isLeaving(n.name):
		case reason != "":
			return reason
		case !n.hasSpaceFor(s.diskBytes):
			return noSpaceReason(n, s)
		}
	}
	return "no spare node is available. Add a node to the cluster"
}

func diskFullReason(node string) string {
	return fmt.Sprintf("the disk on %s is nearly full: add space, or run `%s`", node, shell.Command("kvctl node remove", node))
}

// toMembers returns the shard's members in the form of the cluster map.
func (s *shard) toMembers() []*kvdpb.Member {
	members := make([]*kvdpb.Member, len(s.members))
	for i, r := range s.members {
		members[i] = &kvdpb.Member{
			Node:    r.Node,
			Number:  r.Number,
			Learner: r.learner,
			Leaving: r.leaving,
			HeirOf:  r.predecessor,
			Alone:   r.aloneTerm,
		}
	}
	return members
}

// joinNames joins names for a message, as in "n1, n2 and n3".
func joinNames(names []string) string {
	switch n := len(names); n {
	case 0:
		return "no node"
	case 1:
		return names[0]
	default:
		text := names[0]
		for _, name := range names[1 : n-1] {
			text += ", " + name
		}
		return text + " and " + names[n-1]
	}
}
