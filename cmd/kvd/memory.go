package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/cgroup"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server"
)

const (
	// gcPercent applies unless GOGC is set. The live heap is bounded, so the collector can run rarely below its soft limit.
	gcPercent = 300
	// minGCPercent is the floor when the percentage is reduced to exclude watches from heap growth. Watches are long-lived and
	// mostly idle, and gcPercent would quadruple their cost.
	minGCPercent = 40
	// Every softLimitInterval, the soft limit is raised by heapPerClientByte for each byte that clients use: one for the
	// data, and one for garbage.
	softLimitInterval = time.Second
	heapPerClientByte = 2
	// containerLimitInterval is how often the container's memory limit is read, because it can be resized in place.
	containerLimitInterval = 5 * time.Second
)

// setMaxMemory parses --max-memory.
func setMaxMemory(o *options, text string) error {
	set := sizeSetting(func(o *options) *int64 { return &o.MaxMemory })
	if err := set(o, text); err != nil {
		return err
	}
	if o.MaxMemory < memory.MinTotal {
		return fmt.Errorf("%s is too small: a node needs at least %d MiB", text, memory.MinTotal>>20)
	}
	return nil
}

// setMemoryBudgets gives each node without --max-memory an equal share of the available memory. It returns the heap that
// all nodes need under normal load.
func setMemoryBudgets(configs []server.Config, available int64) (normalHeap int64) {
	for i := range configs {
		c := &configs[i]
		c.MaxMemory = cmp.Or(c.MaxMemory, available/int64(len(configs)))
		plan := memory.NewPlan(c.MaxMemory, c.UncheckpointedBytes)
		c.UncheckpointedDefault = plan.DefaultWrites
		if plan.Tight {
			c.Logger.Info("low memory limit: write throughput may be reduced",
				"node", cmp.Or(c.Name, server.DefaultName), "memory", c.MaxMemory, "heap", plan.Heap,
				"uncheckpointed_bytes", cmp.Or(c.UncheckpointedBytes, c.UncheckpointedDefault))
		}
		normalHeap += plan.NormalHeap
	}
	return normalHeap
}

// tuneCollector sets the garbage collector's soft limit and growth percentage. GOMEMLIMIT and GOGC take precedence.
func tuneCollector(heap int64, percent int) {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(percent)
	}
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(heap)
	}
}

// adjustCollector retunes the garbage collector as client memory usage changes, until stop is called. If the soft limit
// stayed at its maximum, garbage would displace the page cache.
func adjustCollector(nodes []*server.Node, normalHeap int64) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { followContainerLimit(ctx, nodes) })
	wg.Go(func() {
		limit := normalHeap
		percent := gcPercent
		for notify.Pause(ctx, softLimitInterval) == nil {
			var used, watches, maxHeap int64
			for _, n := range nodes {
				used += int64(n.Memory().Used())
				watches += watchBytes(n.Memory())
				maxHeap += n.HeapLimit()
			}

			nextLimit := softLimit(normalHeap, maxHeap, used)
			nextPercent := growthPercent(liveHeap(), watches)
			if nextLimit != limit || nextPercent != percent {
				limit = nextLimit
				percent = nextPercent
				tuneCollector(limit, percent)
			}
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}

// followContainerLimit divides each new memory limit among the nodes, until ctx is done.
func followContainerLimit(ctx context.Context, nodes []*server.Node) {
	last := cgroup.MemoryLimit()
	for notify.Pause(ctx, containerLimitInterval) == nil {
		limit := cgroup.MemoryLimit()
		if limit == last {
			continue
		}
		last = limit
		for _, n := range nodes {
			n.LimitMemory(limit / int64(len(nodes)))
		}
	}
}

// softLimit returns the soft limit for the given client memory usage. It changes in coarse steps, because each change
// stops the world.
func softLimit(normalHeap, maxHeap, used int64) int64 {
	const step = 64 << 20
	roundedDown := used / step * step
	return min(normalHeap+heapPerClientByte*roundedDown, maxHeap)
}

// growthPercent returns the GC percentage, reduced by the share of the live heap that watches occupy. Like the soft limit,
// it changes in steps. Below minWatchBytes, the saving would not justify more frequent collections.
func growthPercent(live, watches int64) int {
	const (
		step          = 20
		minWatchBytes = 16 << 20
	)
	if watches < minWatchBytes {
		return gcPercent
	}
	percent := int(gcPercent - gcPercent*watches/max(live, watches))
	return max(percent/step*step, minGCPercent)
}

// watchBytes returns the memory used by watches across all ports.
func watchBytes(budget *memory.Budget) (bytes int64) {
	for _, u := range budget.Usage() {
		if strings.HasSuffix(u.Name, "_watches") {
			bytes += int64(u.Bytes)
		}
	}
	return bytes
}

// liveHeap returns the size of the heap after the last collection.
func liveHeap() int64 {
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(sample)
	return int64(sample[0].Value.Uint64())
}
