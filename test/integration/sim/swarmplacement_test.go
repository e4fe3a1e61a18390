package sim

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	gathering     = "gathering"
	hotPairs      = "hot-pairs"
	defaultLayout = "default-layout"

	// With these limits, a shard is large from 2 MiB on.
	splitDivisor      = 2000
	ballastKeys       = 72
	ballastValueBytes = 32 << 10

	// The planner logs these causes of slot moves.
	messageGathered = "transactions queue for keys on both shards"
	messageSplit    = "the shard is split because it is large"
)

var _ = registerFeatures(
	setting(gathering, 30, func(s *swarm, _ *rand.Rand) { s.config.Gathers = true }).disturbing(slotOwners),
	feature{name: hotPairs, percent: 15, needs: []string{gathering}, start: startHotPairs},
	// Its limits leave a page of a copy only a few keys, so the moves of a split take thousands of round trips.
	feature{
		name:       defaultLayout,
		percent:    10,
		needs:      []string{smallLimits},
		uses:       smallKeyspace | fewDeletedKeys | nearbyNodes | history.DiskSpace,
		disturbs:   slotOwners,
		constant:   true,
		background: true,
		configure: func(s *swarm) {
			s.config.DefaultShards = true
			useNearbyNodes(s)
		},
		start: startBallast,
	},
)

// movesSlots reports whether slots may move in this run.
func (s *swarm) movesSlots() bool {
	_, disturbs := resourcesOf(s.features)
	return disturbs&slotOwners != 0
}

// startHotPairs increments a pair of counters in bursts, and turns to another pair once that is on one shard.
func startHotPairs(s *swarm) {
	var pairs workload.HotPairs
	s.atEnd(readPhase, pairs.Check)

	// The transactions of a burst wait for about half a second in all.
	burst := min(max(int(math.Sqrt(0.5/s.commitTime().Seconds())), 4), 24)
	s.runClients(hotPairs, 1, func(ctx context.Context, cl *client.Client, number int, _ *rand.Rand) {
		for pair := 0; sleepFor(ctx, 250*time.Millisecond); {
			if m, err := cl.Admin().ClusterMap(s.deadline(time.Second)); err == nil && !workload.PairIsApart(m, pair) {
				pair = workload.NextPairApart(m, pair)
			}

			var running sync.WaitGroup
			for range burst {
				running.Go(func() {
					s.recorder.RecordCall(hotPairs, number, history.CallIncrement, pairs.Increment(s.deadline(10*time.Second), cl, pair))
				})
			}
			running.Wait()
		}
	})
}

// startBallast fills the only shard of a default cluster until it is large. The cluster must then split it.
func startBallast(s *swarm) {
	cl := s.connect(defaultLayout)
	filled := 0
	put := func(ctx context.Context) error {
		_, err := cl.Put(ctx, fmt.Sprint("ballast/", filled), make([]byte, ballastValueBytes))
		if err == nil {
			filled++
		}
		return err
	}
	s.duringFaults(func(ctx context.Context) {
		for filled < ballastKeys && sleepFor(ctx, s.faultTime/(4*ballastKeys)) {
			_ = put(s.deadline(3 * time.Second)) // a failed put is repeated
		}
	})

	if s.has("slot-moves") { // its operator adds and removes shards
		return
	}
	s.atEnd(cleanupPhase, func(ctx context.Context, admin *client.Client) error {
		for filled < ballastKeys {
			if err := put(ctx); err != nil {
				return err
			}
		}
		err := retryFor(s.scaled(moveTimeout), func() error {
			m, err := admin.Admin().ClusterMap(s.deadline(recoverTimeout))
			if err == nil && len(m.Shards) < 4 {
				return fmt.Errorf("a large cluster has %d shards, want at least 4", len(m.Shards))
			}
			return err
		})
		if err != nil {
			return err
		}
		return check.AwaitNoMoves(s.deadline(moveTimeout), admin)
	})
}
