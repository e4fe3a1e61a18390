package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

const (
	// A step is complete when the cluster has been settled for growQuietTime.
	growQuietTime = 6 * time.Second
	// The aims: no request waits longer than wantedPause, and in the end no node has more than wantedImbalance times
	// the mean load.
	wantedPause     = time.Second
	wantedImbalance = 1.3
)

// growResults is the content of the file of --results.
type growResults struct {
	Machine  string     `json:"machine"`
	DataMiB  int        `json:"data_mib"`
	Watchers int        `json:"watchers"`
	NodeArgs []string   `json:"kvd_args,omitempty"`
	Steps    []growStep `json:"steps"`
}

// growStep describes the growth to a number of nodes. The first step adds none, and shows the load without a change.
type growStep struct {
	clusterShape
	// Settled is false if the step timed out. Seconds is the time from the start of the nodes to the last change.
	Settled bool    `json:"settled"`
	Seconds float64 `json:"seconds"`
	Maps    uint64  `json:"maps"`
	// CPU is measured after the step, under the same load. UniformCPU is measured after the last step, without hot keys.
	CPU        *cpuBalance `json:"cpu,omitempty"`
	UniformCPU *cpuBalance `json:"uniform_cpu,omitempty"`
	growPauses
}

// clusterShape describes how a cluster uses its nodes.
type clusterShape struct {
	Nodes        int `json:"nodes"`
	Shards       int `json:"shards"`
	LeadingNodes int `json:"leading_nodes"`
	// BusiestSlots is the highest number of slots that a node leads, divided by the mean.
	BusiestSlots float64 `json:"busiest_slots"`

	epoch uint64
}

func newClusterShape(m *client.Map) clusterShape {
	s := clusterShape{Nodes: len(m.Nodes), Shards: len(m.Shards), epoch: m.Epoch}
	slots := make(map[string]int)
	for _, shard := range m.Shards {
		if leader := m.Leaders[shard.ID]; leader != "" && shard.Slots > 0 {
			slots[leader] += shard.Slots
			s.BusiestSlots = max(s.BusiestSlots, float64(slots[leader]*s.Nodes)/slot.Count)
		}
	}
	s.LeadingNodes = len(slots)
	return s
}

// runGrow starts nodes under load, and observes how the cluster takes them into use. It sends no command that changes
// the cluster.
func runGrow(ctx context.Context, o options) error {
	results := &growResults{Machine: o.machine, DataMiB: o.scaling.dataMiB, Watchers: o.scaling.watchers, NodeArgs: o.nodeArgs}
	if err := o.scaling.writeResults(results); err != nil {
		return err
	}
	// The steps that are complete are worth reporting even if a later one fails or is interrupted.
	err := measureGrowth(ctx, o, results)
	missed := err == nil && len(missedGrowAims(results.Steps)) > 0
	return errors.Join(err, o.scaling.writeResults(results), printReport(o, results.Steps, missed, printGrowTable))
}

func measureGrowth(ctx context.Context, o options, results *growResults) (err error) {
	o.nodes = o.scaling.kvdSizes[0]
	k, err := newKvd(o, filepath.Join(o.dir, "kvd-grow"), 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, k.nodes().kill()) }()
	if err := launch(ctx, k, 0); err != nil {
		return err
	}

	observer, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, observer.Close()) }()

	load, err := startGrowLoad(ctx, k, o.scaling)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, load.stop()) }()

	for _, size := range o.scaling.kvdSizes {
		o.printProgress("%d nodes\n", size)
		step, err := growTo(ctx, o, k, observer, size)
		if err == nil && step.Settled {
			step.CPU, err = measureBalance(ctx, o, k, observer, min(watchedPrefixes, o.scaling.watchers))
		}
		if err != nil {
			return fmt.Errorf("%d nodes: %w", size, err)
		}
		step.growPauses = load.takePauses()
		results.Steps = append(results.Steps, step)
	}
	if err := load.stop(); err != nil {
		return err
	}

	o.printProgress("uniform puts\n")
	results.Steps[len(results.Steps)-1].UniformCPU, err = measureUniformBalance(ctx, o, k, observer)
	return err
}

// growTo starts nodes until the cluster has size of them, and waits until it is settled: every node leads data, no move
// is open, and the map does not change.
func growTo(ctx context.Context, o options, k *kvd, observer *client.Client, size int) (step growStep, err error) {
	first, _, err := observeShape(ctx, observer)
	if err != nil {
		return step, err
	}

	began := time.Now()
	for len(k.nodes()) < size {
		n, err := k.addNode(o)
		if err != nil {
			return step, err
		}
		if err := n.start(); err != nil {
			return step, err
		}
	}

	step.clusterShape = first
	lastChange := time.Now()
	for {
		if err := errors.Join(pause(ctx, movesPoll), k.nodes().checkRunning()); err != nil {
			return step, err
		}

		// An unavailable meta shard means that the cluster is not settled. The load counts the requests that fail.
		shape, moving, observeErr := observeShape(ctx, observer)
		now := time.Now()
		changed := observeErr == nil && shape != step.clusterShape
		if changed {
			step.clusterShape = shape
			o.printProgress("  %5.1f s: map %d, %d nodes, %d shards, %d nodes lead data\n",
				now.Sub(began).Seconds(), shape.epoch, shape.Nodes, shape.Shards, shape.LeadingNodes)
		}

		if changed || moving || observeErr != nil || step.LeadingNodes < size {
			lastChange = now
		}
		step.Settled = now.Sub(lastChange) >= growQuietTime
		step.Seconds, step.Maps = roundToTenth(lastChange.Sub(began).Seconds()), step.epoch-first.epoch
		if step.Settled || lastChange.Sub(began) > o.scaling.stepTimeout {
			return step, nil
		}
	}
}

func observeShape(ctx context.Context, c *client.Client) (shape clusterShape, moving bool, err error) {
	members, err := c.Admin().Members(ctx)
	if err != nil {
		return shape, false, err
	}
	m, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return shape, false, err
	}
	return newClusterShape(m), len(members.Open) > 0, nil
}

// missedGrowAims describes the aims that the steps have missed.
func missedGrowAims(steps []growStep) (missed []string) {
	for i, s := range steps {
		if !s.Settled {
			missed = append(missed, fmt.Sprintf("%d nodes: not settled after %.0f s", s.Nodes, s.Seconds))
		}
		if s.Failed > 0 {
			missed = append(missed, fmt.Sprintf("%d nodes: %d requests failed, the first with %q", s.Nodes, s.Failed, s.FirstError))
		}
		if max(s.PutMillis, s.RangeMillis, s.WatchMillis) > wantedPause.Milliseconds() {
			missed = append(missed, fmt.Sprintf("%d nodes: a pause was longer than %s", s.Nodes, wantedPause))
		}
		if i == len(steps)-1 && s.BusiestSlots > wantedImbalance {
			missed = append(missed, fmt.Sprintf("%d nodes: the busiest leads more than %g times the mean", s.Nodes, wantedImbalance))
		}
		if s.UniformCPU != nil && s.UniformCPU.Busiest > wantedImbalance {
			missed = append(missed, fmt.Sprintf("%d nodes: under uniform puts, the busiest uses more than %g times the mean CPU", s.Nodes, wantedImbalance))
		}
	}
	return missed
}

func printGrowTable(w io.Writer, steps []growStep) error {
	t := markdownTable{{"nodes", "time", "maps", "shards", "leading", "failed", "pause: put", "range", "watch", "busiest: keys", "CPU", "uniform"}}
	millis := func(n int64) string { return formatNumber(float64(n)) + " ms" }
	for i, s := range steps {
		label, took := fmt.Sprint(s.Nodes), ""
		if i > 0 {
			label, took = fmt.Sprintf("%d to %d", steps[i-1].Nodes, s.Nodes), fmt.Sprintf("%.0f s", s.Seconds)
		}
		if !s.Settled {
			took = "timed out"
		}
		t = append(t, []string{
			label, took, fmt.Sprint(s.Maps), fmt.Sprint(s.Shards), fmt.Sprint(s.LeadingNodes), fmt.Sprint(s.Failed),
			millis(s.PutMillis), millis(s.RangeMillis), millis(s.WatchMillis), fmt.Sprintf("%.2f", s.BusiestSlots), s.CPU.cell(), s.UniformCPU.cell(),
		})
	}

	fmt.Fprintln(w)
	if err := t.print(w); err != nil {
		return err
	}

	fmt.Fprintln(w, "\nleading: nodes that lead data. busiest: the keys that it leads and its CPU usage, divided by the mean.")
	fmt.Fprintln(w, "uniform: the same for CPU usage under puts without hot keys.")
	for _, text := range missedGrowAims(steps) {
		fmt.Fprintf(w, "Aim missed: %s.\n", text)
	}
	return nil
}
