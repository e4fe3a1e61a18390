package schedule

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"
)

// Drill restarts one node of a healthy three-node cluster while another one has a slow disk and all are far apart, and
// measures the recovery. A random schedule has such combinations only by chance, and among other faults that leave no
// bound on the recovery time.
type Drill struct {
	SlowNode      int           // index of the node with the slow disk
	RestartedNode int           // index of the node that restarts
	Fault         Fault         // Crash or Restart
	Latency       time.Duration // one-way latency of each link
}

const (
	// drillSyncDelay makes an election that needs the slow node take 8 s or more.
	drillSyncDelay = 4 * time.Second
	// drillWarmUp is long enough for leaders to measure a slow write.
	drillWarmUp   = drillSyncDelay + 500*time.Millisecond
	drillDowntime = time.Second
	// drillTime is about how long a drill takes.
	drillTime = drillWarmUp + drillDowntime + 1500*time.Millisecond
	// drillTimeout limits the writes of a drill.
	drillTimeout = 2 * time.Minute

	// The round trips of RandomDrill are those between regions: 40 to 100 ms.
	minDrillLatency, maxDrillLatency = 20 * time.Millisecond, 50 * time.Millisecond
)

// RandomDrill returns a drill for the first three nodes.
func RandomDrill(rng *rand.Rand) Drill {
	nodes := rng.Perm(3)
	return Drill{
		SlowNode:      nodes[0],
		RestartedNode: nodes[1],
		Fault:         []Fault{Crash, Restart}[rng.IntN(2)],
		Latency:       minDrillLatency + time.Duration(rng.Int64N(int64(maxDrillLatency-minDrillLatency))),
	}
}

func (d Drill) String() string {
	return fmt.Sprintf("%s of n%d while n%d has a slow disk, with a latency of %v", d.Fault, d.RestartedNode+1, d.SlowNode+1, d.Latency)
}

// AfterDrill returns the configuration of a schedule that follows a drill, so that both together take c.Duration. The
// nodes have as many faults as before, in less time. ok is false if the run is too short for a drill.
func (c Config) AfterDrill() (rest Config, ok bool) {
	if c.Duration < 2*drillTime {
		return c, false
	}
	rest = c
	rest.Duration -= drillTime
	rest.MeanNodeGap = time.Duration(float64(cmp.Or(c.MeanNodeGap, defaultMeanNodeGap)) * float64(rest.Duration) / float64(c.Duration))
	return rest, true
}

// Run plays the drill, and ends all of its faults. write must write to every shard. Run returns the time from the start of
// the restarted node until write has succeeded, while the disk is still slow. If no sync was delayed, it also returns
// ErrNoEffect.
func (d Drill) Run(ctx context.Context, target Target, write func(context.Context) error) (recovery time.Duration, err error) {
	ctx, cancel := context.WithTimeout(ctx, drillTimeout)
	defer cancel()

	// Each of the three links ends at one of these two nodes.
	for _, e := range []Event{
		{Fault: SlowNetwork, Node: d.SlowNode, Amount: d.Latency},
		{Fault: SlowNetwork, Node: d.RestartedNode, Amount: d.Latency},
		{Fault: SlowDisk, Node: d.SlowNode, Amount: drillSyncDelay, OneIn: 1},
	} {
		end, beginErr := target.Begin(e)
		if beginErr != nil {
			return 0, fmt.Errorf("begin %s: %w", e.Fault, beginErr)
		}
		defer func() { err = cmp.Or(err, end()) }()
	}

	warm := time.Now().Add(drillWarmUp)
	if err := write(ctx); err != nil {
		return 0, fmt.Errorf("write with one slow disk: %w", err)
	}
	time.Sleep(time.Until(warm))

	start, err := target.Begin(Event{Fault: d.Fault, Node: d.RestartedNode})
	if err != nil {
		return 0, fmt.Errorf("begin %s: %w", d.Fault, err)
	}

	// This write cannot complete before the node is back, unless it waits for the slow disk.
	written := make(chan error, 1)
	go func() { written <- write(ctx) }()
	time.Sleep(drillDowntime)
	if err := start(); err != nil {
		cancel()
		return 0, errors.Join(fmt.Errorf("end %s: %w", d.Fault, err), <-written)
	}

	started := time.Now()
	if err := <-written; err != nil {
		return 0, fmt.Errorf("write across the restart: %w", err)
	}
	return time.Since(started), nil
}
