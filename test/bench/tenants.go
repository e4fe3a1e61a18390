package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/proxy"
)

const (
	tenantPrefix = "tenants/"
	tenantQueues = 10_000
	tenantJobs   = 100_000
	// quickTenantJobs replaces tenantJobs for the rates, unless there are more queues.
	quickTenantJobs = 30_000

	// The other queues get probeJobs at probeRate per second during a flood. All handlers take floodHandler.
	probeJobs    = 800
	probeRate    = 100
	floodHandler = 20 * time.Millisecond

	idleRound = 5 * time.Second

	// The aims. The cost of a job counts as the same within the variation between runs.
	maxProbeWaitMs = 250
	minSpreadRatio = 0.5
	maxTenfoldCost = 1.1
	maxIdlePercent = 2
	maxIdleSockets = 2 * clusterSize
)

// tenantLoad returns a backlog for four workers of 50 handlers. With 0 queues, they serve one queue instead of a prefix.
func tenantLoad(jobs, queues int) drainLoad {
	label := "one queue"
	if queues > 0 {
		label = formatNumber(float64(queues)) + " queues"
	}
	return drainLoad{label: label, jobs: jobs, bytes: 128, processes: 4, handlers: 200, queues: queues, isClusterDiscarded: true}
}

type tenantReport struct {
	Backlogs []drainResult `json:"backlogs,omitzero"`
	Floods   []floodResult `json:"floods,omitzero"` // one per round
	Idle     []idleResult  `json:"idle,omitzero"`
	Missed   bool          `json:"aim_missed"`
}

// floodResult has the waits of the other queues' jobs.
type floodResult struct {
	Rate float64 `json:"jobs_per_second"`
	P50  int64   `json:"p50_ms"`
	P99  int64   `json:"p99_ms"`
}

type idleResult struct {
	System  string  `json:"system"`
	Busiest float64 `json:"busiest_node_percent"`
	Mean    float64 `json:"mean_node_percent"`
	Sockets int     `json:"sockets_per_worker"`
}

// tenantBench has the options and the results of all parts.
type tenantBench struct {
	options
	report tenantReport
}

// runTenants measures the workers for a prefix of many queues.
func runTenants(ctx context.Context, o options) error {
	if o.quick {
		o.rounds = cmp.Or(o.rounds, 1)
	}
	o.rounds = cmp.Or(o.rounds, 3)
	b := &tenantBench{options: o}

	type part struct {
		name    string
		measure func() error
	}
	parts, err := selectByName([]part{
		{"flood", func() error { return b.measureFloods(ctx) }},
		{"go", func() error { return b.compareBacklogs(ctx, inGo, 0, tenantQueues) }},
		{"typescript", func() error { return b.compareBacklogs(ctx, inTypeScript, 0, tenantQueues) }},
		{"python", func() error { return b.compareBacklogs(ctx, inPython, 0, tenantQueues) }},
		{"tenfold", func() error { return b.compareBacklogs(ctx, inGo, tenantQueues, 10*tenantQueues) }},
		{"idle", func() error { return b.withCluster(ctx, false /* inZones */, b.measureIdle) }},
	}, func(p part) string { return p.name }, o.onlyRows)
	if err != nil {
		return err
	}
	for _, p := range parts {
		if err := p.measure(); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return printReport(o, []tenantReport{b.report}, b.report.Missed, printTenantTables)
}

type tenantCluster struct {
	drainServers
	client *client.Client
}

// withCluster gives a measurement a new cluster, so that it does not step over the deleted jobs of an earlier one.
func (b *tenantBench) withCluster(ctx context.Context, inZones bool, measure func(context.Context, *tenantCluster) error) (err error) {
	c, dir := new(tenantCluster), filepath.Join(b.dir, fmt.Sprint("tenants-", time.Now().UnixNano()))
	if inZones {
		c.distance = &distance{proxy.New()}
	}
	defer func() { err = errors.Join(err, c.close(), b.removeUnlessKept(dir)) }()
	if err := c.startKvd(ctx, b.options, dir, inZones); err != nil {
		return err
	}
	if inZones {
		zonesProfile.apply(c.distance, c.kvd.processes)
	}

	c.client, err = client.New(client.Config{Endpoints: c.kvd.endpoints})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.client.Close()) }()
	return errors.Join(measure(ctx, c), c.kvd.processes.checkRunning())
}

// queue returns one of those that drainworker fills.
func (c *tenantCluster) queue(number int) *concurrency.Queue {
	return concurrency.NewQueue(c.client, fmt.Sprintf("%s{%d}", tenantPrefix, number))
}

// fill stores a backlog, and leaves the servers idle.
func (c *tenantCluster) fill(ctx context.Context, load drainLoad) error {
	if err := c.kvdSystems()[inGo].filler.fill(ctx, load, tenantPrefix); err != nil {
		return fmt.Errorf("fill the queues: %w", err)
	}
	return errors.Join(waitCheckpointed(ctx, c.kvd), c.awaitStartup(ctx))
}

// compareBacklogs interleaves backlogs of equal size in few queues and in many.
func (b *tenantBench) compareBacklogs(ctx context.Context, language, few, many int) error {
	jobs := tenantJobs
	if b.quick {
		jobs = max(quickTenantJobs, many)
	}
	loads := []drainLoad{tenantLoad(jobs, few), tenantLoad(jobs, many)}
	samples := make([][]sample, len(loads))
	var sys drainSystem
	for range b.rounds {
		for i, load := range loads {
			var result sample
			err := b.withCluster(ctx, false /* inZones */, func(ctx context.Context, c *tenantCluster) (err error) {
				if err := c.fill(ctx, load); err != nil {
					return err
				}
				sys = c.kvdSystems()[language]
				result, err = sys.measure(ctx, load, tenantPrefix)
				return err
			})
			if err != nil {
				return fmt.Errorf("%s: %w", load.label, err)
			}
			b.printProgress("%s, %s: %.0f jobs/s, %.0f µs of server CPU per job\n", sys.name, load.label, result.OpsPerSecond, result.ServerCPU)
			samples[i] = append(samples[i], result)
		}
	}

	reference, row := newDrainResult(loads[0], sys, samples[0]), newDrainResult(loads[1], sys, samples[1])
	row.Ratio = ratioOf(samples[1], samples[0], throughput)
	isMissed := row.ServerCPU > maxTenfoldCost*reference.ServerCPU
	if few == 0 {
		row.Aim = minSpreadRatio
		isMissed = row.Ratio.Median < row.Aim
	}
	b.report.Missed = b.report.Missed || isMissed
	b.report.Backlogs = append(b.report.Backlogs, reference, row)
	return nil
}

func (b *tenantBench) measureFloods(ctx context.Context) error {
	for round := range b.rounds {
		err := b.withCluster(ctx, true /* inZones */, func(ctx context.Context, c *tenantCluster) error {
			result, err := c.measureFlood(ctx, uint64(round))
			b.report.Missed = b.report.Missed || result.P99 >= maxProbeWaitMs
			b.report.Floods = append(b.report.Floods, result)
			return errors.Join(err, c.kvd.processes.checkSyncsDelayed())
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// measureFlood pushes jobs to other queues while one has a backlog. A wait lasts from the start of the push to the end of the handler,
// less the handler's sleep. The queues have no limit, so the flood can occupy every handler.
func (c *tenantCluster) measureFlood(ctx context.Context, seed uint64) (result floodResult, _ error) {
	load := tenantLoad(tenantJobs, 1)
	if err := c.fill(ctx, load); err != nil {
		return result, err
	}
	load.jobs += probeJobs
	load.handler = floodHandler
	workers, err := c.kvdSystems()[inGo].worker.start(ctx, load, tenantPrefix)
	if err != nil {
		return result, err
	}
	defer workers.kill()

	began := time.Now()
	pushedAt := make([]time.Time, probeJobs)
	var pushes errgroup.Group
	pushes.Go(func() error {
		_, err := poissonLoad(ctx, seed, probeRate, probeJobs, func(ctx context.Context, i int) error {
			pushedAt[i] = time.Now()
			return c.queue(1+i*(tenantQueues/probeJobs)).Push(ctx, fmt.Appendf(nil, "%-*d", load.bytes, tenantJobs+i))
		})
		if err != nil {
			workers.cancel()
		}
		return err
	})
	if err := errors.Join(workers.send("start"), workers.awaitRuns(tenantJobs), pushes.Wait()); err != nil {
		return result, err
	}
	if workers.runs.missing == 0 {
		return result, errors.New("discard the results: the flood has ended before the other jobs")
	}
	result.Rate = float64(load.jobs-workers.runs.missing) / time.Since(began).Seconds()

	var waits []int64
	for i, ranAt := range workers.runs.ranAt[tenantJobs:] {
		waits = append(waits, (ranAt.Sub(pushedAt[i]) - floodHandler).Milliseconds())
	}
	slices.Sort(waits)
	result.P50 = waits[probeJobs/2]
	result.P99 = waits[probeJobs*99/100]
	return result, workers.stop()
}

// measureIdle measures the empty cluster, gives a tenth of the queues a delayed job, and then measures each language.
func (b *tenantBench) measureIdle(ctx context.Context, c *tenantCluster) error {
	length := time.Duration(b.rounds) * idleRound
	empty, err := c.observeIdle(ctx, "none, and no queues", length)
	if err != nil {
		return err
	}
	b.report.Idle = append(b.report.Idle, empty)

	var pushes errgroup.Group
	for i := 0; i < tenantQueues; i += 10 {
		pushes.Go(func() error {
			return c.queue(i).PushWith(ctx, nil, concurrency.PushDelay(time.Hour))
		})
	}
	if err := pushes.Wait(); err != nil {
		return err
	}

	for _, sys := range c.kvdSystems() {
		result, err := c.measureIdleWorkers(ctx, sys, length)
		if err != nil {
			return fmt.Errorf("%s: %w", sys.name, err)
		}
		b.report.Missed = b.report.Missed || result.Busiest >= maxIdlePercent || result.Sockets > maxIdleSockets
		b.report.Idle = append(b.report.Idle, result)
	}
	return nil
}

// measureIdleWorkers first lets the workers run a job from every queue, because a queue that was never used does not exist.
func (c *tenantCluster) measureIdleWorkers(ctx context.Context, sys drainSystem, length time.Duration) (result idleResult, _ error) {
	load := tenantLoad(tenantQueues, tenantQueues)
	if err := c.fill(ctx, load); err != nil {
		return result, err
	}
	workers, err := sys.worker.start(ctx, load, tenantPrefix)
	if err != nil {
		return result, err
	}
	defer workers.kill()
	if err := errors.Join(workers.send("start"), workers.awaitRuns(0)); err != nil {
		return result, err
	}

	result, err = c.observeIdle(ctx, sys.name, length)
	if err != nil {
		return result, err
	}
	for _, worker := range workers.processes {
		result.Sockets = max(result.Sockets, len(socketsOf(worker.pid.Load())))
	}
	return result, workers.stop()
}

// observeIdle first waits for the checkpoint, and for the nodes to lower their GOMAXPROCS, which takes as long as after their start.
func (c *tenantCluster) observeIdle(ctx context.Context, name string, length time.Duration) (idleResult, error) {
	if err := errors.Join(waitCheckpointed(ctx, c.kvd), pause(ctx, startupTime)); err != nil {
		return idleResult{}, err
	}
	window, err := c.kvd.processes.observeCPU(func() error { return pause(ctx, length) })
	if err != nil {
		return idleResult{}, err
	}
	return idleResult{
		System:  name,
		Busiest: 100 * window.busiest.Seconds() / window.elapsed.Seconds(),
		Mean:    100 * window.cores() / float64(len(c.kvd.processes)),
	}, nil
}

func printTenantTables(w io.Writer, reports []tenantReport) error {
	r := reports[0]
	floods := markdownTable{{"flood", "jobs/s", "p50 wait of the others, ms", "p99, ms"}}
	for i, f := range r.Floods {
		floods = append(floods, []string{fmt.Sprint("round ", i+1), formatNumber(f.Rate), fmt.Sprint(f.P50), fmt.Sprint(f.P99)})
	}
	idle := markdownTable{{"idle workers", "CPU of the busiest node", "mean of the nodes", "sockets per worker"}}
	for _, i := range r.Idle {
		idle = append(idle, []string{i.System, fmt.Sprintf("%.1f%%", i.Busiest), fmt.Sprintf("%.1f%%", i.Mean), fmt.Sprint(i.Sockets)})
	}

	var text []string
	for _, table := range []markdownTable{floods, drainTable(r.Backlogs), idle} {
		if len(table) > 1 {
			text = append(text, table.compact())
		}
	}
	_, err := io.WriteString(w, strings.Join(text, "\n"))
	return err
}
