package sim

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	plannedChanges = "planned-changes"
	// maxPlannedStall is how long adding or draining a node may stall a shard.
	maxPlannedStall = time.Second
	// maxReplayTime is how long a new replica takes to apply its first entries.
	maxReplayTime = 15 * time.Second
)

var _ = registerFeatures(feature{
	name:       plannedChanges,
	percent:    8,
	constant:   true,
	background: true,
	needs:      []string{noFaults},
	// A slot move may stall a shard for longer, and a new node has no cached address to bridge a DNS outage.
	uses:      slotOwners | nameLookups,
	configure: addSlowJoiner,
	start: func(s *swarm) {
		s.duringFaults(s.drainNodes)
		s.duringFaults(s.boundStalls)
	},
})

// addSlowJoiner lets a node join whose replicas store the log long before they have applied it. Otherwise applying would
// take no virtual time.
func addSlowJoiner(s *swarm) {
	s.config.Nodes = max(s.config.Nodes, 4)
	s.config.Shards = 4
	s.config.Joiners = 1
	s.config.HideJoiners = true
	joiner := fmt.Sprint("n", s.config.Nodes)

	var replayed sync.Map // by shard
	replay := func(id uint32, _ int) {
		if _, isDone := replayed.LoadOrStore(id, true); !isDone && id != shard.MetaShard {
			sleepFor(s.disturbers.ctx, durationBelow(s.random("replay", id), maxReplayTime))
		}
	}

	configure := s.config.ConfigureNode
	s.config.ConfigureNode = func(cfg *server.Config) {
		if configure != nil {
			configure(cfg)
		}
		if cfg.Name == joiner {
			cfg.BeforeApply = replay
		}
	}
}

// drainNodes drains one founder after the other for a while.
func (s *swarm) drainNodes(ctx context.Context) {
	rng := s.random(plannedChanges)
	setState := func(node string, state client.NodeState) {
		if _, err := s.admin.Admin().SetNodeState(s.deadline(recoverTimeout), state, false /* dryRun */, node); err != nil {
			s.report(fmt.Errorf("set the state of %s: %w", node, err))
		}
	}

	for sleepFor(ctx, 3*time.Second+durationBelow(rng, 5*time.Second)) {
		node := fmt.Sprint("n", 1+rng.IntN(s.config.Nodes-1))
		setState(node, client.NodeDrained)
		sleepFor(ctx, 5*time.Second+durationBelow(rng, 5*time.Second))
		setState(node, client.NodeActive)
	}
}

// boundStalls keeps writing to every shard.
func (s *swarm) boundStalls(ctx context.Context) {
	write, err := workload.AllShardsWriter(s.deadline(recoverTimeout), s.admin, s.disturbed())
	if err != nil {
		s.report(err)
		return
	}

	bound := s.scaled(maxPlannedStall)
	for sleepFor(ctx, maxPlannedStall/5) {
		began := time.Now()
		s.report(write(s.deadline(recoverTimeout)))
		if took := time.Since(began); took > bound {
			s.reportMiss(fmt.Errorf("a shard stalled for %v while nodes were added or drained, want at most %v", took, bound))
		}
	}
}
