package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"
)

const (
	failoverRounds      = 5
	quickFailoverRounds = 2
	// After a round, the leaders get up to spreadWait to spread over the nodes again. This is checked every spreadPoll.
	spreadWait = 30 * time.Second
	spreadPoll = 200 * time.Millisecond
	// stableTime is how long the leaders must stay where they are. It is longer than kvd waits before it moves a
	// leader.
	stableTime = 5 * time.Second
	// probesTimeout limits the search for the leaders of a healthy system.
	probesTimeout = 5 * time.Second
)

// outages are the times without writes that one kind of fault caused in one system, over all rounds.
type outages struct {
	ledGroups   []time.Duration // Raft groups that the failed node led
	otherGroups []time.Duration // all other groups
}

// results are the outages by fault and system.
type results map[string]map[string]*outages

// runFailover repeatedly causes faults on the node that leads the most groups. It reports how long a client could not
// write to the groups that the node led, and to the others.
func runFailover(ctx context.Context, o options) error {
	selected, err := selectFaults(o.onlyRows)
	if err != nil {
		return err
	}

	byFault := results{}
	for _, f := range selected {
		byFault[f.name] = map[string]*outages{}
	}

	for _, kind := range o.systemsOrDefault(etcdName, kvdName) {
		for _, proxied := range []bool{false, true} {
			group := slices.DeleteFunc(slices.Clone(selected), func(f fault) bool { return f.needsProxies != proxied })
			if len(group) == 0 {
				continue
			}
			o.useProxies = proxied
			if err := failoverSystem(ctx, o, kind, group, byFault); err != nil {
				return fmt.Errorf("%s: %w", kind, err)
			}
		}
	}

	return reportOutages(o, selected, byFault)
}

// failoverSystem measures the given faults on one cluster.
func failoverSystem(ctx context.Context, o options, kind string, group []fault, byFault results) (err error) {
	dir := filepath.Join(o.dir, fmt.Sprintf("%s-failover-%s", kind, group[0].name))
	sys, err := newSystem(kind, o, dir, o.shards)
	if err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, sys.nodes().kill())
		sys.net().close()
		err = errors.Join(err, o.removeUnlessKept(dir))
	}()
	if err := launch(ctx, sys, 0); err != nil {
		return err
	}

	rounds := failoverRounds
	if o.quick {
		rounds = quickFailoverRounds
	}
	if o.rounds > 0 {
		rounds = o.rounds
	}

	for _, f := range group {
		sum := &outages{}
		byFault[f.name][kind] = sum
		for round := range rounds {
			if err := failoverRound(ctx, o, sys, f, sum); err != nil {
				return fmt.Errorf("%s: round %d: %w", f.name, round+1, err)
			}
		}
	}
	return nil
}

// failoverRound causes a fault once, and then repairs the node.
func failoverRound(ctx context.Context, o options, sys system, f fault, sum *outages) error {
	probes, err := waitForSpreadLeaders(ctx, sys)
	if err != nil {
		return err
	}

	victim := 0
	gaps, err := watchWrites(ctx, sys, probes, func() error {
		// The leaders may have changed since the last check.
		probes, err = currentProbes(ctx, sys)
		if err != nil {
			return err
		}
		victim, _ = busiestLeader(probes)
		return f.inject(sys, victim)
	})
	if err != nil {
		return err
	}

	var r outages
	for i, p := range probes {
		if p.leader == victim {
			r.ledGroups = append(r.ledGroups, gaps[i])
		} else {
			r.otherGroups = append(r.otherGroups, gaps[i])
		}
	}
	o.printProgress("  %s: %s of %s, which led %d of %d: %v; others: %v\n",
		sys.name(), f.name, sys.nodes()[victim].name, len(r.ledGroups), len(probes), rounded(r.ledGroups), rounded(r.otherGroups))
	sum.ledGroups, sum.otherGroups = append(sum.ledGroups, r.ledGroups...), append(sum.otherGroups, r.otherGroups...)

	if err := f.heal(sys, victim); err != nil {
		return err
	}
	ready, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	return sys.nodes().waitFor(ready, sys.name(), sys.ready)
}

func rounded(list []time.Duration) []time.Duration {
	short := make([]time.Duration, len(list))
	for i, d := range list {
		short[i] = d.Round(time.Millisecond)
	}
	return short
}

// waitForSpreadLeaders waits until the leaders are spread evenly over the nodes and stay there, but not longer than
// spreadWait. It returns a probe for each group.
func waitForSpreadLeaders(ctx context.Context, sys system) ([]probe, error) {
	bounded, cancel := context.WithTimeout(ctx, spreadWait)
	defer cancel()
	var before []probe
	since := time.Now()
	for {
		now, err := sys.probes(bounded)
		if err != nil || !slices.Equal(now, before) {
			before, since = now, time.Now()
		}
		_, most := busiestLeader(now)
		if most <= (len(now)+clusterSize-1)/clusterSize && time.Since(since) >= stableTime {
			return now, nil
		}
		if pause(bounded, spreadPoll) != nil {
			return currentProbes(ctx, sys)
		}
	}
}

func currentProbes(ctx context.Context, sys system) ([]probe, error) {
	ctx, cancel := context.WithTimeout(ctx, probesTimeout)
	defer cancel()
	probes, err := sys.probes(ctx)
	if err != nil {
		return nil, fmt.Errorf("find the leaders: %w", err)
	}
	return probes, nil
}

// busiestLeader returns the node that leads the most groups, and their number.
func busiestLeader(probes []probe) (node, groups int) {
	count := make([]int, clusterSize)
	for _, p := range probes {
		count[p.leader]++
	}
	groups = slices.Max(count)
	return slices.Index(count, groups), groups
}
