package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// balanceWindow is how long the CPU usage of the nodes is compared.
const balanceWindow = 10 * time.Second

// cpuBalance describes how evenly a load uses the nodes.
type cpuBalance struct {
	// Busiest is the CPU usage of the busiest node divided by the mean.
	Busiest float64    `json:"busiest"`
	Nodes   []nodeLoad `json:"nodes"`
}

// nodeLoad is the CPU usage of a node, with the placement that explains it.
type nodeLoad struct {
	Name       string  `json:"name"`
	CPUPercent float64 `json:"percent_of_core"`
	LeadsMeta  bool    `json:"leads_meta_shard"`
	Replicas   int     `json:"replicas"`
	// HotKeys is the number of watched keys in the shards that the node leads.
	HotKeys int `json:"hot_keys"`
}

// measureBalance compares the nodes under the current load, which writes hotKeys watched keys. The observer stays idle
// meanwhile, because its requests would all go to one node.
func measureBalance(ctx context.Context, o options, k *kvd, observer *client.Client, hotKeys int) (*cpuBalance, error) {
	m, err := observer.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, err
	}

	before, err := k.nodes().readCPU()
	if err != nil {
		return nil, err
	}
	if err := pause(ctx, balanceWindow); err != nil {
		return nil, err
	}
	after, err := k.nodes().readCPU()
	if err != nil {
		return nil, err
	}

	busiest, mean, _ := after.coresSince(before)
	b := &cpuBalance{Busiest: busiest / mean}
	for i, name := range k.names {
		n := placementOf(m, name, hotKeys)
		n.CPUPercent = roundToTenth(100 * cpuWindow{after.takenAt.Sub(before.takenAt), after.nodes[i] - before.nodes[i]}.cores())
		o.printProgress("  %-3s %5.1f%% of a core, %d replicas, leads %d hot keys, meta leader: %t\n", name, n.CPUPercent, n.Replicas, n.HotKeys, n.LeadsMeta)
		b.Nodes = append(b.Nodes, n)
	}
	return b, nil
}

func placementOf(m *client.Map, node string, hotKeys int) nodeLoad {
	n := nodeLoad{Name: node, LeadsMeta: m.Leaders[0] == node}
	for _, s := range m.Shards {
		if slices.Contains(s.Replicas, node) {
			n.Replicas++
		}
	}
	for i := range hotKeys {
		if m.Leaders[m.Owners[slot.Of([]byte(watchedKey(i)))]] == node {
			n.HotKeys++
		}
	}
	return n
}

// measureUniformBalance compares the nodes under as many puts as growLoad sends, but spread over all keys. Half of
// growLoad's puts and all of its events belong to ten keys, which no placement can spread evenly over 12 nodes.
func measureUniformBalance(ctx context.Context, o options, k *kvd, observer *client.Client) (b *cpuBalance, err error) {
	writer, err := k.connectTarget(false)
	if err != nil {
		return nil, err
	}
	l := new(growLoad)
	ctx, l.cancel = context.WithCancel(ctx)
	defer func() { err = errors.Join(err, l.stop(), writer.close()) }()

	value := randomValue(growValueSize)
	for range growPutters + watchedPrefixes {
		l.repeat(ctx, &l.puts, func() error { return writer.Put(ctx, numberedKey(rand.IntN(o.scaling.growKeys())), value) })
	}
	if err := pause(ctx, growWarmUp); err != nil {
		return nil, err
	}

	b, err = measureBalance(ctx, o, k, observer, 0)
	if failed, first := l.failed.take(); failed > 0 {
		return nil, fmt.Errorf("%d uniform puts failed, the first with %q", failed, first)
	}
	return b, err
}

func (b *cpuBalance) cell() string {
	if b == nil {
		return ""
	}
	return formatRatio(b.Busiest)
}
