package sim

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
)

const (
	pathUpgradeFinish = "upgrade finished during faults"
	pathMigrated      = "cluster migrated"
)

var _ = registerFeatures(feature{
	name:       "upgrade-finish",
	percent:    15,
	constant:   true,
	background: true,
	uses:       smallKeyspace,
	paths:      []string{pathUpgradeFinish, pathMigrated},
	configure: func(s *swarm) {
		s.config.BootstrapLevel = new([]uint32{0, level.Oldest - 1, level.Oldest}[s.seed%3])
	},
	start: startUpgradeFinish,
})

// migrate upgrades the nodes of a cluster below level.Oldest in a random order, and crashes others meanwhile. No node may serve
// or raise the level before the last one is upgraded.
func (s *swarm) migrate() {
	c, rng := s.cluster, s.random("migration", 0)
	if c.cfg.BootstrapLevel == nil || *c.cfg.BootstrapLevel >= level.Oldest {
		return
	}

	names := c.Names()
	s.report(retryFor(recoverTimeout, func() error {
		for _, name := range names {
			if c.nodes[name] != nil && c.Node(name).Map().GetEpoch() == 0 {
				return fmt.Errorf("%s has no cluster map", name)
			}
		}
		return nil
	}))

	c.cfg.BootstrapLevel = new(uint32(level.Oldest))
	running := slices.Sorted(maps.Keys(c.nodes))
	rng.Shuffle(len(running), func(i, j int) { running[i], running[j] = running[j], running[i] })
	for i, name := range running {
		time.Sleep(durationBelow(rng, 5*time.Second))
		if err := c.Put(s.deadline(time.Second), running, "too-early", ""); err == nil || c.Node(name).Map().GetFeatureLevel() >= level.Oldest {
			s.report(fmt.Errorf("the cluster serves, or has raised its level, before %s was upgraded", name))
		}

		c.Crash(name)
		c.StartNode(name)
		time.Sleep(durationBelow(rng, time.Second))
		upgraded := oneOf(rng, running[:i+1]...)
		c.Crash(upgraded)
		c.StartNode(upgraded)
	}
	s.reached(pathMigrated)
}

// startUpgradeFinish raises the cluster to the newest feature level at a random time.
func startUpgradeFinish(s *swarm) {
	s.disturb("upgrader", func(ctx context.Context, admin *client.Admin, rng *rand.Rand) {
		for pause := durationBelow(rng, s.faultTime/2); sleepFor(ctx, pause); pause = time.Second {
			if _, err := admin.FinishUpgrade(ctx); err == nil {
				s.reached(pathUpgradeFinish)
				return
			}
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		_, err := cl.Admin().FinishUpgrade(ctx)
		return err
	})
}
