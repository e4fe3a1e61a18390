package shard

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/replica"
)

// lostQuorumAfter is how long a quorum must be unreachable before it is suspected to be lost. It is longer than a restart.
const lostQuorumAfter = time.Minute

// Leader is the leader of a shard as known to one node.
type Leader struct {
	Shard uint32
	Node  string // empty if no leader is known
	Term  uint64
}

// Ready returns nil if the cluster map has this node's addresses, and each replica here has a leader and has caught up.
// Otherwise it returns the reason.
func (n *Node) Ready() error {
	if err := n.Err(); err != nil {
		return err
	}
	err := n.checkReady()
	if err == nil {
		return nil
	}

	// Disk problems go first in the message, because they may be the root cause.
	if reason := n.disk.spaceProblem(); reason != "" {
		err = fmt.Errorf("%w: %s; %w", ErrNoSpace, reason, err)
	}
	if problem := n.SlowDiskProblem(); problem != "" {
		return fmt.Errorf("%s; %w", problem, err)
	}
	if isolationProblem := n.isolation.problem.Load(); isolationProblem != nil {
		err = fmt.Errorf("%w; %s", err, *isolationProblem)
	}
	for _, hint := range []string{n.lostQuorumHint(), n.wrongAddressHint()} {
		if hint != "" {
			err = fmt.Errorf("%w; %s", err, hint)
		}
	}
	return err
}

func (n *Node) checkReady() error {
	if reason := n.joiner.waitReason.Load(); reason != nil {
		return errors.New("the node has not joined a cluster: " + *reason)
	}
	if err := n.CheckMigrated(); err != nil {
		return err
	}
	if err := n.repairer.problem(); err != nil {
		if n.servesAllOpenShards() {
			return fmt.Errorf("%w; %w", err, ErrShardClosed)
		}
		return err
	}

	err := n.checkReplicasExcept(nil /* closed */)
	if err == nil {
		n.wasReady.Store(true)
	}
	return err
}

// servesAllOpenShards reports whether the node serves some data, and would be ready but for shards that no node can serve.
func (n *Node) servesAllOpenShards() bool {
	closed := n.quarantine.pendingShards()
	for _, shard := range closed {
		if shard == MetaShard || !n.repairer.isClosedEverywhere(shard) {
			return false
		}
	}
	return len(closed) < len(n.Map().Shards) && n.checkReplicasExcept(closed) == nil
}

// checkReplicasExcept returns an error unless the node has all its replicas but the closed ones, and they are ready.
func (n *Node) checkReplicasExcept(closed []uint32) error {
	if managerErr := n.manager.problem.Load(); managerErr != nil {
		return *managerErr
	}

	m := n.Map()
	self := n.ownMapEntry()
	if m.Epoch == 0 {
		return errors.New("cluster map is not known yet")
	}
	if !proto.Equal(m.NodeByID(self.Id), self) {
		return errors.New("cluster map does not have this node's addresses yet")
	}

	replicas := n.replicas.all()
	if len(replicas) == 0 {
		return ErrStopping // until it closes, each node has a replica of the meta shard
	}
	if !n.wasReady.Load() {
		if err := n.unfinishedReplica(m, closed); err != nil {
			return err
		}
	}

	for _, r := range replicas {
		err := r.CheckReady()
		if err == nil {
			continue
		}
		if n.wasReady.Load() && r.ID() != MetaShard {
			// A node that has been ready stays ready despite a new replica that does not vote yet, or a shard without slots.
			if !r.Votes() || r.Store().State().Slots.Len() == 0 {
				continue
			}
		}
		return err
	}
	return nil
}

// lostQuorumHint returns advice if a local shard has had no quorum for lostQuorumAfter, or "".
func (n *Node) lostQuorumHint() string {
	for _, r := range n.replicas.all() {
		voters := r.Group().VoterNodes()
		unreachable := slices.DeleteFunc(slices.Clone(voters), func(node string) bool {
			return node == n.cfg.Node || min(n.sinceHeard(node), time.Since(n.openedAt)) < lostQuorumAfter
		})
		hasCertificateProblem := func(node string) bool { return n.transport.CertificateProblem(node) != nil }
		leader, _ := r.Leader()
		quorumUnreachable := len(unreachable) > 0 && 2*len(unreachable) >= len(voters)
		if leader == "" && quorumUnreachable && !slices.ContainsFunc(unreachable, hasCertificateProblem) {
			slices.Sort(unreachable)
			return fmt.Sprintf("if %s are permanently lost, see `kvctl recover`", strings.Join(unreachable, " and "))
		}
	}
	return ""
}

// wrongAddressHint returns advice if this node reaches most voters of the meta shard but hears from no leader, which
// suggests that its peers have a stale address for it. Otherwise it returns "".
func (n *Node) wrongAddressHint() string {
	r, ok := n.replicas.get(MetaShard)
	if !ok || time.Since(n.openedAt) < isolatedAfter {
		return ""
	}

	voters := r.Group().VoterNodes()
	heard := slices.DeleteFunc(slices.Clone(voters), func(node string) bool { return !n.alive(node) })
	others := slices.DeleteFunc(slices.Clone(heard), func(node string) bool { return node == n.cfg.Node })
	leader, _ := r.Leader()
	age, led := r.FollowerAge()
	recentlyLed := led && age < isolatedAfter
	hasLeader := leader != "" || recentlyLed
	reachesQuorum := len(others) > 0 && 2*len(heard) > len(voters)
	if hasLeader || !reachesQuorum {
		return ""
	}

	slices.Sort(others)
	return fmt.Sprintf("this node can reach %s, but no leader can reach it at %s: if its address has changed, update its entry in "+
		"--initial-cluster, or --advertise-peer", strings.Join(others, " and "), n.cfg.AdvertisePeer)
}

// unfinishedReplica returns an error if a replica that the map assigns to this node is missing or does not vote yet.
// Until it does, no other node should be restarted, because this one may have lost its disk.
func (n *Node) unfinishedReplica(m *Map, except []uint32) error {
	shards := []uint32{MetaShard}
	for _, s := range m.Shards {
		if !slices.Contains(except, s.Id) {
			shards = append(shards, s.Id)
		}
	}

	joined := n.dir.identity.Load().FirstReplica > 0
	for _, shard := range shards {
		r, _ := n.replicas.get(shard)
		votes := 0
		for _, member := range m.Members(shard) {
			if !member.Leaving && !member.Learner {
				votes++
			}
			if member.Node != n.cfg.Node {
				continue
			}

			isOpen := r != nil && r.Member().Number == member.Number
			switch {
			case member.Leaving && !isOpen:
				return fmt.Errorf("shard %d: this node lost its replica, which is being rebuilt", shard)
			case member.Leaving:
			// A departing replica does not have to vote.
			case !isOpen, !member.Learner && !r.Votes():
				return fmt.Errorf("shard %d: the local replica is new and not a voter yet", shard)
			}
		}

		if joined && votes < planner.MinVoters(m.ClusterMap, shard) {
			return fmt.Errorf("shard %d: a replica that this node may have held is missing", shard)
		}
	}
	return nil
}

// Status returns the state of the replicas on this node, sorted by shard id.
func (n *Node) Status() []replica.Status {
	replicas := n.replicas.all()
	statuses := make([]replica.Status, 0, len(replicas))
	for _, r := range replicas {
		statuses = append(statuses, r.Status())
	}
	return statuses
}

// Leaders returns the leaders of the shards that have a replica here.
func (n *Node) Leaders() []Leader {
	replicas := n.replicas.all()
	leaders := make([]Leader, 0, len(replicas))
	for _, r := range replicas {
		node, term := r.Leader()
		leaders = append(leaders, Leader{Shard: r.ID(), Node: node, Term: term})
	}
	return leaders
}
