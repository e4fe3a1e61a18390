package planner

import (
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// isCritical reports whether a group loses its quorum with some of its voters.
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

// limitVotersByZone returns how many of the first n replicas should vote: fewer if only that survives the loss of any
// zone, as with zones a, a, b and c. The replicas are in the order of spreadVoters.
func (c *cluster) limitVotersByZone(s *shard, replicas []*replica, n int) int {
	for count := min(n, len(replicas)); count >= MinVoters(c.facts.Map, s.id); count-- {
		voters, others := replicas[:count], replicas[count:]
		exposed := func(r *replica) bool { return r.zone == "" || isCritical(countInZone(voters, r.zone), count) }
		if slices.ContainsFunc(voters, exposed) || (count < n && count%2 == 0) {
			continue
		}
		// Take no vote away while one of the remaining voters has failed.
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
	return to.zone != "" && others >= countInZone(s.stayingMembers(), r.zone) && isCritical(others+1, c.wantedReplicas)
}

// ShardsDependingOn returns the shards that would lose their quorum with a zone, including the meta shard. It returns
// none if the cluster has no other zone.
func ShardsDependingOn(m *kvdpb.ClusterMap, zone string) (ids []uint32) {
	inZone, hasOthers := make(map[string]bool), false
	for _, n := range m.GetNodes() {
		inZone[n.Id] = n.Zone == zone
		hasOthers = hasOthers || (n.Zone != "" && n.Zone != zone)
	}
	if zone == "" || !hasOthers {
		return nil
	}

	for _, s := range append([]*kvdpb.Shard{{Id: metaShard, Replicas: m.MetaReplicas}}, m.Shards...) {
		lost := slices.DeleteFunc(slices.Clone(s.Replicas), func(name string) bool { return !inZone[name] })
		if isCritical(len(lost), len(s.Replicas)) {
			ids = append(ids, s.Id)
		}
	}
	return ids
}
