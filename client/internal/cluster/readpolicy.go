package cluster

import (
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// ReadPolicy chooses the replica for stale reads.
type ReadPolicy uint8

// Package client has a documented constant for each of these.
const (
	ReadFromAny ReadPolicy = iota
	ReadFromNearest
	ReadFromEachInTurn
	ReadFromRandom
	ReadByWeight
	ReadFromLeastBusy
)

// PrefersReplica reports whether reads at a revision first go to the replica that Config.ReadFrom prefers. A replica that
// has applied the revision returns the same result as the leader. Others reject the read, as if it were for the leader.
func (c *Cluster) PrefersReplica() bool { return c.cfg.ReadFrom != ReadFromAny }

// latencyMeasureInterval is the age at which a node's latency is measured again.
const latencyMeasureInterval = 10 * time.Second

// nodeReads holds what the read policies know about a node.
type nodeReads struct {
	state    atomic.Uint32          // readsAllowed, readsSuspended or readsProbing
	zone     atomic.Pointer[string] // zone according to the cluster map; nil if unknown
	inFlight atomic.Int64           // number of stale reads

	// Only ReadFromNearest measures the round-trip time. measuredAt is set first, and also if the measurement then fails.
	measuredAt atomic.Int64 // when the last measurement began, in nanoseconds since Cluster.started; 0 if never
	roundTrip  atomic.Int64 // nanoseconds; 0 if unknown
}

// States of nodeReads. A policy chooses a node only in readsAllowed.
const (
	readsAllowed   uint32 = iota // initially, and after a successful probe
	readsSuspended               // a stale read or a probe got no response; the next policy that considers the node probes it
	readsProbing                 // the probe is in progress
)

// suspend makes the policies skip the node until a probe succeeds. A probe that is already in progress counts.
func (r *nodeReads) suspend() { r.state.CompareAndSwap(readsAllowed, readsSuspended) }

// pickReplica returns the replica for the next attempt, or nil if no replica has a known address. The first attempt
// at a stale read, or at a read at a revision, goes to the replica that Config.ReadFrom prefers. After a failure the
// other replicas are tried.
func (r *Retry) pickReplica(sh *Shard) *Replica {
	anyReplica := r.AllowStale || r.PreferReplica
	if anyReplica && r.attempts == 0 && !r.SkipPreferred {
		if rep := sh.preferredReplica(r.cluster); rep != nil {
			return rep
		}
	}
	if r.AllowStale {
		return sh.pickForRead()
	}
	return sh.PickReplica()
}

// preferredReplica returns the replica that Config.ReadFrom prefers, or nil without a preference.
func (s *routing) preferredReplica(c *Cluster) *Replica {
	switch c.cfg.ReadFrom {
	case ReadFromNearest:
		return s.nearestReplica(c)
	case ReadFromEachInTurn:
		return s.cheapestReplica(s.nextReadIndex.Add(1), noCost)
	case ReadFromRandom:
		return s.cheapestReplica(rand.Uint32(), noCost)
	case ReadByWeight:
		return s.pickByWeight(c.cfg.Weights)
	case ReadFromLeastBusy:
		return s.cheapestReplica(rand.Uint32(), func(n *Node) int64 { return n.reads.inFlight.Load() })
	default:
		return nil
	}
}

// noCost is a cost function for cheapestReplica that ranks all nodes equally.
func noCost(*Node) int64 { return 0 }

// cheapestReplica returns the usable replica with the lowest cost. Ties go to the first replica at or after index start. A
// cost of math.MaxInt64 excludes a node.
func (s *routing) cheapestReplica(start uint32, cost func(*Node) int64) *Replica {
	var best *Replica
	bestCost := int64(math.MaxInt64)
	replicas := *s.replicas.Load()
	for i := range replicas {
		rep := replicas[(uint64(start)+uint64(i))%uint64(len(replicas))]
		if !rep.Node.usable() {
			continue
		}
		if nodeCost := cost(rep.Node); nodeCost < bestCost {
			best, bestCost = rep, nodeCost
		}
	}
	return best
}

// nearestReplica returns the replica with the lowest latency, if possible in Config.Zone.
func (s *routing) nearestReplica(c *Cluster) *Replica {
	if c.cfg.Zone != "" {
		near := s.cheapestReplica(0 /* start */, func(n *Node) int64 {
			if zone := n.reads.zone.Load(); zone == nil || *zone != c.cfg.Zone {
				return math.MaxInt64
			}
			return n.roundTripTime()
		})
		if near != nil {
			return near
		}
	}
	return s.cheapestReplica(rand.Uint32(), (*Node).roundTripTime)
}

// pickByWeight picks a random replica with probability proportional to its weight. The default weight is 1.
func (s *routing) pickByWeight(weights map[string]int) *Replica {
	weight := func(rep *Replica) int {
		if !rep.Node.usable() {
			return 0
		}
		if w, ok := weights[rep.Node.id]; ok {
			return w
		}
		return 1
	}

	replicas := *s.replicas.Load()
	total := 0
	for _, rep := range replicas {
		total += weight(rep)
	}
	if total == 0 {
		return nil
	}

	drawn := rand.IntN(total)
	for _, rep := range replicas {
		drawn -= weight(rep)
		if drawn < 0 {
			return rep
		}
	}
	return nil // usable has changed since total was calculated
}

// AddStaleReads adds change to the number of stale reads in progress at the node: 1 when one begins, -1 when it ends.
func (n *Node) AddStaleReads(change int64) { n.reads.inFlight.Add(change) }

// usable reports whether a policy may choose the node. A node that did not respond to a stale read must pass a probe
// first.
func (n *Node) usable() bool {
	switch {
	case n.avoided():
		return false
	case n.reads.state.Load() == readsAllowed:
		return true
	case n.reads.state.CompareAndSwap(readsSuspended, readsProbing):
		n.Go(func() {
			if n.cluster.checkAlive(n) {
				n.reads.state.Store(readsAllowed)
				return
			}
			n.avoid()
			n.reads.state.Store(readsSuspended)
		})
	}
	return false
}

// unknownLatency is the latency of a node until it has been measured.
const unknownLatency = int64(time.Hour)

// roundTripTime returns the last measured round-trip time to the node. If that is older than latencyMeasureInterval, it starts
// a new measurement.
func (n *Node) roundTripTime() int64 {
	c := n.cluster
	now := int64(time.Since(c.started)) + 1 // 0 is reserved for "never measured"
	last := n.reads.measuredAt.Load()
	due := last == 0 || now-last > int64(latencyMeasureInterval)
	if due && n.reads.measuredAt.CompareAndSwap(last, now) {
		n.Go(func() {
			if !c.checkAlive(n) { // the first probe may include connecting
				return
			}
			start := time.Now()
			if c.checkAlive(n) {
				roundTrip := int64(time.Since(start))
				n.reads.roundTrip.Store(max(roundTrip, 1))
			}
		})
	}

	if d := n.reads.roundTrip.Load(); d != 0 {
		return d
	}
	return unknownLatency
}
