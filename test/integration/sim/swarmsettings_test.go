package sim

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	// Without latency, requests would take no time and never overlap.
	minLatency = 200 * time.Microsecond
	maxLatency = 20 * time.Millisecond
	// maxSlowTime bounds the round trips and syncs of slow but healthy clusters.
	maxSlowTime = 150 * time.Millisecond
	// maxShardsAdded bounds the CPU time of a run, because a removed shard lives on until its dedupe records expire.
	maxShardsAdded = 8

	smallLimits = "small-limits"
)

// baseConfig draws the settings that every run has.
func (s *swarm) baseConfig(dir string) Config {
	rng := s.random("base")
	return Config{
		Nodes:         3,
		Shards:        oneOf(rng, 2, 2, 2, 3, 4),
		Retention:     shortRetention,
		MemtableBytes: oneOf[int64](rng, memtableBytes, memtableBytes, 1<<20),
		Latency:       minLatency + durationBelow(rng, oneOf(rng, time.Millisecond, maxLatency-minLatency)),
		LogStore:      raftlog.Node,
		Dir:           dir,
		Rand:          rng,
		OnTxnStep:     s.onStep,
		OnStart:       s.nodes.add,
		OnStop:        s.inspectStoppingNode,
	}
}

func setting(name string, percent int, configure func(s *swarm, rng *rand.Rand)) feature {
	return feature{
		name:      name,
		percent:   percent,
		constant:  true,
		configure: func(s *swarm) { configure(s, s.random(name)) },
	}
}

func (f feature) using(resources history.Resources) feature {
	f.uses |= resources
	return f
}

func (f feature) disturbing(resources history.Resources) feature {
	f.disturbs |= resources
	return f
}

var _ = registerFeatures(
	setting("five-nodes", 5, func(s *swarm, _ *rand.Rand) {
		s.config.Nodes = 5
	}),
	setting("zones", 30, func(s *swarm, rng *rand.Rand) {
		zones := 2 + rng.IntN(2)
		s.config.Zones = make(map[string]string)
		for i := range 5 {
			s.config.Zones[fmt.Sprint("n", i+1)] = fmt.Sprint("zone", i%zones)
		}
	}),
	setting("clock-skew", 70, func(s *swarm, rng *rand.Rand) {
		s.config.ClockAhead = make(map[string]time.Duration)
		for i := range 5 {
			s.config.ClockAhead[fmt.Sprint("n", i+1)] = durationBelow(rng, time.Second)
		}
	}),
	setting("bolt-log", 20, func(s *swarm, _ *rand.Rand) { s.config.LogStore = raftlog.Bolt }).disturbing(nodeLog),
	setting("slow-network", 15, func(s *swarm, rng *rand.Rand) {
		s.config.Latency = maxLatency + durationBelow(rng, maxSlowTime/2-maxLatency)
	}).disturbing(nearbyNodes),
	setting("slow-syncs", 35, func(s *swarm, rng *rand.Rand) {
		s.config.SyncDelay = durationBelow(rng, oneOf(rng, maxSlowTime/10, maxSlowTime))
	}).using(nodeLog),
	setting("short-history", 30, func(s *swarm, rng *rand.Rand) {
		s.config.Retention.History = 3*time.Second + durationBelow(rng, 15*time.Second)
	}).disturbing(history.History),
	setting("short-dedupe", 15, func(s *swarm, rng *rand.Rand) {
		s.config.Retention.Dedupe = 3*time.Second + durationBelow(rng, oneOf(rng, time.Second, time.Second, 15*time.Second))
	}).disturbing(history.Dedupe),
	setting("small-batches", 25, func(s *swarm, _ *rand.Rand) {
		s.clientOptions = append(s.clientOptions, func(cfg *client.Config, rng *rand.Rand) { cfg.MaxPending = 2 + rng.IntN(8) })
	}),
	setting(smallLimits, 40, func(s *swarm, rng *rand.Rand) {
		s.config.ShrinkLimits = oneOf[shrink.Divisor](rng, 100, 2000, 30_000)
		if s.has(defaultLayout) {
			s.config.ShrinkLimits = splitDivisor
		}
		if s.movesSlots() { // a move copies one page per round trip, and must outpace the writers
			s.config.ShrinkLimits = min(s.config.ShrinkLimits, 2000)
			if _, disturbs := resourcesOf(s.features); disturbs&fewDeletedKeys != 0 {
				s.config.ShrinkLimits = 100
			}
		}
	}),
	setting("follower-reads", 35, func(s *swarm, _ *rand.Rand) {
		s.clientOptions = append(s.clientOptions, func(cfg *client.Config, rng *rand.Rand) {
			cfg.ReadFrom = oneOf(rng, client.AnyReplica, client.NearestReplica, client.ReplicasInTurn, client.RandomReplica)
		})
	}),
	feature{name: "slot-moves", percent: 45, background: true, disturbs: slotOwners, start: func(s *swarm) { s.disturb("resharder", s.moveSlots) }},
	feature{
		name:       "compaction",
		percent:    40,
		background: true,
		disturbs:   history.Snapshots,
		start:      func(s *swarm) { s.disturb("compactor", s.compact) },
	},
	feature{
		name:       "memory-pressure",
		percent:    15,
		background: true,
		disturbs:   history.Service | memoryBudget,
		configure:  func(s *swarm) { s.config.MaxMemory = memory.MinTotal },
		start:      func(s *swarm) { s.duringFaults(s.occupyMemory) },
	},
)

// disturb runs an operator's work for as long as faults occur.
func (s *swarm) disturb(host string, work func(context.Context, *client.Admin, *rand.Rand)) {
	admin := s.cluster.Connect(host, client.Config{}).Admin()
	s.duringFaults(func(ctx context.Context) { work(ctx, admin, s.random(host)) })
}

// moveSlots adds and removes shards. Most seeds keep few shards, so that each move takes many of the keys. The others do not
// wait for earlier moves.
func (s *swarm) moveSlots(ctx context.Context, admin *client.Admin, rng *rand.Rand) {
	maxPause := oneOf(rng, 3*time.Second, 6*time.Second, 12*time.Second)
	fewShards := rng.IntN(4) > 0
	// Let some history accumulate and be compacted first, because moves hold back compaction.
	sleepFor(ctx, 3*time.Second)
	for sleepFor(ctx, durationBelow(rng, maxPause)) {
		if fewShards && check.AwaitNoMoves(ctx, s.admin) != nil {
			continue
		}
		m, err := admin.ClusterMap(ctx)
		if err != nil {
			continue
		}

		staying := slices.DeleteFunc(slices.Clone(m.Shards), func(s client.MapShard) bool { return s.Leaving })
		change := client.ShardChange{Add: 1 + rng.IntN(2)}
		if fewShards {
			change.Add = 1
		}
		switch {
		case len(staying) > 1+rng.IntN(4), fewShards && len(staying) > 1:
			change = client.ShardChange{Remove: []uint32{oneOf(rng, staying...).ID}}
		case len(m.Shards) >= s.config.Shards+maxShardsAdded:
			change = client.ShardChange{Rebalance: true}
		}
		// The change may be rejected or time out. The reach report shows whether slots moved.
		_, _, _ = admin.Reshard(context.WithoutCancel(ctx), change, false)
	}
}

// compact drops the history up to a recent write, or up to the present.
func (s *swarm) compact(ctx context.Context, admin *client.Admin, rng *rand.Rand) {
	maxPause := oneOf(rng, 2*time.Second, 2*time.Second, 15*time.Second)
	for sleepFor(ctx, durationBelow(rng, maxPause)) {
		deletion := s.shared.owners.LastDeletion()
		before := oneOf(rng, 0, s.shared.owners.LastRevision(), deletion, deletion, deletion, deletion)
		if s.has(denseKeys) { // its checker needs every version
			before = min(cmp.Or(before, math.MaxUint64), s.shared.dense.NeededRevision())
		}
		if _, err := admin.Compact(context.WithoutCancel(ctx), client.Compaction{Before: before}); err == nil {
			s.active("compaction")
		}
	}
}

// occupyMemory takes most or all of a node's memory budget for a while, as other clients would.
func (s *swarm) occupyMemory(ctx context.Context) {
	rng := s.random("memory-pressure")
	for sleepFor(ctx, durationBelow(rng, 8*time.Second)) {
		nodes := s.nodes.list()
		if len(nodes) == 0 {
			continue
		}

		began := time.Now()
		budget := oneOf(rng, nodes...).Memory()
		reservation := budget.Consumer("swarm", memory.Requests).For("other clients")
		reservation.ForceResize(max(0, budget.Limit()-budget.Used()-oneOf(rng, 0, 1<<20, budget.Limit()/4)))
		sleepFor(ctx, durationBelow(rng, 8*time.Second))
		reservation.Release()
		s.activeSince("memory-pressure", began)
	}
}
