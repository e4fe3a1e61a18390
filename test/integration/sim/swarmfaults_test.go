package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/schedule"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	noFaults = "no-faults"
	// maxDrillRecovery allows for one failed election.
	maxDrillRecovery = 5 * time.Second
	maxStepDelay     = 600 * time.Millisecond
)

// faultGroups has the faults of each feature. A seed draws a subset of them.
var faultGroups = map[string][]schedule.Fault{
	"network-faults": {
		schedule.Partition, schedule.OneWayPartition, schedule.FlappingPartition, schedule.SlowNetwork, schedule.LossyNetwork, schedule.ResetConns,
	},
	"process-faults": {
		schedule.Crash, schedule.LongCrash, schedule.Restart, schedule.HandOver, schedule.BadDisk, schedule.SlowCPU,
		schedule.CrashAll, schedule.RestartAll,
	},
	"clock-faults": {schedule.ClockJump, schedule.ClockStrobe},
	"slow-disks":   SlowDiskFaults,
	"disk-faults":  DiskFaults,
	"corruption":   CorruptionFaults,
	"corrupt-logs": {schedule.CorruptLog},
	"membership":   MemberFaults,
}

var _ = registerFeatures(
	feature{name: noFaults, percent: 15, constant: true, background: true, uses: history.Service, start: boundLeaseExpiry},
	withFaults(feature{name: "network-faults", percent: 45}),
	withFaults(feature{name: "process-faults", percent: 45}),
	withFaults(feature{name: "clock-faults", percent: 50}),
	withFaults(feature{name: "slow-disks", percent: 30, uses: nodeLog}),
	withFaults(feature{name: "disk-faults", percent: 15, disturbs: history.DiskSpace}),
	withFaults(feature{name: "corruption", percent: 30, needs: []string{"scrub"}, disturbs: intactReplicas}),
	// A lost disk or data file on top of two corrupt logs could be the last copy.
	withFaults(feature{name: "corrupt-logs", percent: 30, needs: []string{"scrub"}, uses: nodeLog | intactReplicas}),
	withFaults(feature{
		name:     "membership",
		percent:  15,
		needs:    []string{"five-nodes"},
		disturbs: intactReplicas,
		start:    func(s *swarm) { s.report(s.cluster.ensureOperator().SetHealAfter(s.deadline(recoverTimeout))) },
	}),
	feature{name: "step-delays", percent: 70, disturbs: history.Service},
	feature{
		name:       "client-partitions",
		percent:    25,
		background: true,
		disturbs:   history.Service,
		start:      func(s *swarm) { s.duringFaults(s.partitionClients) },
	},
)

// withFaults completes the feature of a group of faults.
func withFaults(f feature) feature {
	group := faultGroups[f.name]
	f.background = true
	f.disturbs |= history.Service
	for _, fault := range group {
		f.paths = append(f.paths, "fault "+string(fault))
	}
	f.configure = func(s *swarm) {
		rng := s.random(f.name)
		for _, i := range rng.Perm(len(group))[rng.IntN(len(group)):] {
			s.faults = append(s.faults, group[i])
		}
	}
	return f
}

// drawSchedule prepares the faults that the features have chosen.
func (s *swarm) drawSchedule() {
	if s.has("membership") {
		s.config.Joiners = 2
	}
	if s.has("disk-faults") && !s.makeDisks() {
		s.faults = slices.DeleteFunc(s.faults, func(f schedule.Fault) bool { return slices.Contains(DiskFaults, f) })
	}

	rng := s.random("schedule")
	config := schedule.Config{Nodes: s.config.Nodes, Joiners: s.config.Joiners, Duration: s.faultTime, Faults: s.faults}
	config.MeanClusterGap = s.faultTime
	// The drill measures the effect of one slow disk, so nothing else may delay its writes.
	undisturbed := !slices.ContainsFunc([]string{
		"slow-network", "slow-syncs", "step-delays", "client-partitions", "memory-pressure", "sudden-faults", "lost-responses", "uneven-links",
		"leader-transfers", "gray-failures",
	}, s.has) && !s.movesSlots()
	if rest, ok := config.AfterDrill(); ok && s.has("slow-disks") && undisturbed {
		config = rest
		s.drill = new(schedule.RandomDrill(rng))
	}
	s.schedule = schedule.Random(rng, config)
}

// playDrill checks that writes resume without waiting for a slow disk.
func (s *swarm) playDrill(target schedule.Target) {
	write, err := workload.AllShardsWriter(s.deadline(recoverTimeout), s.admin, s.disturbed())
	if err != nil {
		s.report(err)
		return
	}

	recovery, err := s.drill.Run(s.t.Context(), target, write)
	s.report(err)
	if recovery > maxDrillRecovery {
		s.reportMiss(fmt.Errorf("%v: writes resumed after %v, want at most %v", s.drill, recovery, maxDrillRecovery))
	}
}

// faultTarget applies faults to the cluster, and records those that had an effect.
type faultTarget struct{ *swarm }

func (s faultTarget) Begin(e schedule.Event) (func() error, error) {
	began := time.Now()
	end, err := s.cluster.Begin(e)
	if err != nil {
		return end, err
	}

	return func() error {
		if end != nil {
			if err := end(); err != nil {
				return err
			}
		}
		s.reached("fault " + string(e.Fault))
		for name, group := range faultGroups {
			if slices.Contains(group, e.Fault) {
				s.activeSince(name, began)
			}
		}
		return nil
	}, nil
}

// onStep runs between the steps of transactions, slot moves and membership changes. Each step has its own odds of a delay.
func (s *swarm) onStep(node string, step shard.TxnStep) {
	if step == replica.StepCopied {
		s.copied.Store(node, true)
		select {
		case s.copying <- node:
		default:
		}
	}
	// The next decision after a copy is probably its handover.
	if step == twophase.StepDecide && s.copied.CompareAndDelete(node, true) && s.has("failed-handovers") {
		s.disturbHandover(node)
	}
	if step == shard.StepVerify {
		s.delayVerification(node)
		return
	}
	if !s.has("step-delays") {
		return
	}

	odds := []int{3, 10, 100, 100}
	if step == twophase.StepSendDecision || step == twophase.StepResolve {
		// These follow the acknowledgement, so clients race with them.
		odds = []int{1, 2, 2, 10}
	}
	rng := s.random("step", step)
	if rand.IntN(oneOf(rng, odds...)) == 0 && sleepFor(s.disturbers.ctx, rand.N(oneOf(rng, maxStepDelay/4, maxStepDelay))) {
		s.active("step-delays")
	}
}

// partitionClients keeps some clients from some nodes for a while, which also leaves them with stale maps.
func (s *swarm) partitionClients(ctx context.Context) {
	rng := s.random("client-partitions")
	for sleepFor(ctx, durationBelow(rng, 10*time.Second)) {
		began := time.Now()
		var links [][2]string
		for _, host := range s.cluster.ClientHosts() {
			for node := range s.config.Nodes {
				if rng.IntN(3) == 0 {
					links = append(links, [2]string{fmt.Sprintf("n%d", node+1), host})
				}
			}
		}

		for _, link := range links {
			s.cluster.Net.Block(link[0], link[1])
		}
		sleepFor(ctx, durationBelow(rng, 10*time.Second))
		for _, link := range links {
			s.cluster.Net.Unblock(link[0], link[1])
		}
		s.activeSince("client-partitions", began)
	}
}
