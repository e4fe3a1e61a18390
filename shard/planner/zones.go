package planner

import (
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// isCritical reports whether losing the given number of voters costs a group its quorum.
func isCritical(lost, voters int) bool { return voters-lost < majority(voters) }

// countInZone counts the replicas in a zone.
func countInZone(replicas []*replica, zone string) (n int) {
	for _, r := range replicas {
		if r.zone == zone {
			n++
		}
	}
	return n
}

// limitVotersByZone returns how many of the first n replicas should vote. It returns fewer than n if only a smaller set
// survives the loss of any zone, as with zones a, a, b and c. The replicas must be ordered by spreadVoters.
func (c *cluster) limitVotersByZone(s *shard, replicas []*replica, n int) int {
	for count := min(n, len(replicas)); count >= MinVoters(c.facts.Map, s.id); count-- {
		voters, others := replicas[:count], replicas[count:]
		exposed := func(r *replica) bool { return r.zone == "" || isCritical(countInZone(voters, r.zone), count) }
		shrinksToEven := count < n && count%2 == 0
		if slices.ContainsFunc(voters, exposed) || shrinksToEven {
			continue
		}
		// Do not demote any voter while one of the remaining voters is unhealthy.
		failed := slices.ContainsFunc(voters, func(r *replica) bool { return r.isVoter() && !r.healthy() })
		if !failed || !slices.ContainsFunc(others, (*replica).isVoter) {
			return count
		}
	}
	return n
}

// crowdsZone reports whether moving a replica to a node would make the shard's quorum depend on that node's zone.
func (c *cluster) crowdsZone(s *shard, r *replica, to *node) bool {
	others := s.rateNode(to, r).sameZone
	moreCrowded := to.zone != "" && others >= countInZone(s.stayingMembers(), r.zone)
	return moreCrowded && isCritical(others+1, c.wantedReplicas)
}

// ShardsDependingOn returns the shards, including the meta shard, that would lose quorum if the zone failed. It returns
// nil if the cluster has no other zone.
func ShardsDependingOn(m *kvdpb.ClusterMap, zone string) (ids []uint32) {
	inZone := make(map[string]bool)
	hasOthers := false
	for _, n := range m.GetNodes() {
		inZone[n.Id] = n.Zone == zone
		if n.Zone != "" && n.Zone != zone {
			hasOthers = true
		}
	}
	if zone == "" || !hasOthers {
		return nil
	}

	meta := &kvdpb.Shard{Id: metaShard, Replicas: m.MetaReplicas}
	for _, s := range append([]*kvdpb.Shard{meta}, m.Shards...) {
		lost := slices.DeleteFunc(slices.Clone(s.Replicas), func(name string) bool { return !inZone[name] })
		if isCritical(len(lost), len(s.Replicas)) {
			ids = append(ids, s.Id)
		}
	}
	return ids
}
