package replica

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/store"
)

const (
	// AliveWithin is how recently a node must have been heard from to count as alive.
	AliveWithin = timing.NodeAlive
	// readyStaleness is the maximum staleness at which a follower is considered ready.
	readyStaleness = 5 * time.Second
)

// Status is the state of one replica.
type Status struct {
	Shard        uint32
	Role         string
	Leader       string
	Term         uint64
	AppliedIndex uint64 // log index
	CommitIndex  uint64 // log index
	Revision     uint64
	Store        store.Stats
}

// Status returns the replica's current state.
func (r *Replica) Status() Status {
	group := r.group.Status()
	return Status{
		Shard:        r.id,
		Role:         group.Role,
		Leader:       group.Leader,
		Term:         group.Term,
		AppliedIndex: r.store.AppliedIndex(),
		CommitIndex:  group.CommitIndex,
		Revision:     r.store.Revision(),
		Store:        r.store.Stats(),
	}
}

// CheckReady returns why the replica cannot serve, or nil if it can.
func (r *Replica) CheckReady() error {
	if err := r.Corruption(); err != nil {
		return err
	}
	if r.log.Stalled() {
		if r.log.WaitsForCPU() {
			return fmt.Errorf("shard %d: this node is starved of CPU", r.id)
		}
		return fmt.Errorf("shard %d: this node's disk is stalled", r.id)
	}
	if err := r.store.MissingFileErr(); err != nil {
		return fmt.Errorf("shard %d: %w", r.id, err)
	}

	leader, _ := r.Leader()
	switch leader {
	case "":
		return fmt.Errorf("shard %d has no leader", r.id)
	case r.cfg.Node:
		if !r.IsLeader() {
			return fmt.Errorf("shard %d: the local leader is not ready yet", r.id)
		}
	default:
		age, ok := r.staleness.age()
		if !ok || age > readyStaleness {
			return fmt.Errorf("shard %d: the local replica has not caught up with its leader %s", r.id, leader)
		}
	}
	return nil
}

// Votes reports whether the replica has a vote in the newest configuration that it has applied.
func (r *Replica) Votes() bool {
	id := r.Member()
	members := r.group.Configuration().Members
	return slices.ContainsFunc(members, func(m consensus.Member) bool { return m.ID == id && m.Votes })
}
