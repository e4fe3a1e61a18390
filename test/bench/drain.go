package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/proxy"
)

const (
	// drainHandlers is the default number of concurrent jobs in all worker processes together.
	drainHandlers = 100
	// drainShards is the default layout of three nodes. A queue lives on one shard, so --shards does not apply.
	drainShards = 1
	// drainSources has the workers, relative to the root of the checkout.
	drainSources = "test/bench/drainworker"
	drainBinary  = "bin/drainworker"
)

// drainLoad is a backlog, and the way in which it is worked off.
type drainLoad struct {
	name, label string
	jobs, bytes int
	processes   int
	handlers    int // in all processes; 0 means drainHandlers
	// queues, unless 0, spreads the jobs over that many queues, and makes the workers serve their prefix.
	queues int
	named  bool
	// transaction makes each handler store a result in a transaction with its ack.
	transaction bool
	handler     time.Duration
	roundTrip   time.Duration
	// isClusterDiscarded skips the wait for the last checkpoint, whose CPU time then does not count.
	isClusterDiscarded bool
	// aims has the lowest ratios for Go, TypeScript and Python, or zeros.
	aims [3]float64
}

var drainLoads = []drainLoad{
	{name: "empty", label: "empty jobs", jobs: 12_000, bytes: 128, processes: 1, aims: [3]float64{1.1, 1.25, 1.5}},
	{name: "20ms", label: "20 ms handlers", jobs: 5000, bytes: 128, processes: 1, handler: 20 * time.Millisecond, aims: [3]float64{1.1, 0.8, 0.8}},
	{name: "named", label: "named jobs", jobs: 8000, bytes: 128, processes: 1, named: true, aims: [3]float64{1.2, 0, 0}},
	{name: "transactions", label: "acks in transactions", jobs: 5000, bytes: 128, processes: 1, transaction: true},
	{name: "processes", label: "ten processes", jobs: 6000, bytes: 128, processes: 10},
	{name: "large", label: "1 MB jobs", jobs: 100, bytes: 1_000_000, processes: 1},
	{name: "zones", label: "2 ms round trips", jobs: 8000, bytes: 128, processes: 1, roundTrip: 2 * time.Millisecond, aims: [3]float64{1, 1, 1.3}},
}

// drainSystem is a worker with its servers.
type drainSystem struct {
	name    string
	peer    int // the index of the system to which its ratio refers
	aim     float64
	servers nodes
	filler  drainProgram
	worker  drainProgram
	kvd     *kvd // nil for a peer
}

// drainServers has the clusters of all systems.
type drainServers struct {
	postgres *postgres
	redis    *redis
	kvd      *kvd
	kvdURLs  []string
	distance *distance
	started  time.Time // of kvd
}

func startDrainServers(ctx context.Context, o options, roundTrip time.Duration) (s *drainServers, err error) {
	s = new(drainServers)
	defer func() {
		if err != nil {
			err = errors.Join(err, s.close())
		}
	}()
	if roundTrip > 0 { // even without a delay, the proxies would cost CPU time
		s.distance = &distance{proxy.New()}
	}
	o.distance = s.distance
	dir := func(name string) string { return filepath.Join(o.dir, fmt.Sprint(name, "-", roundTrip)) }

	if err := s.startKvd(ctx, o, dir(kvdName), false /* slowable */); err != nil {
		return s, err
	}
	s.postgres, err = startPostgres(ctx, o, dir("postgres"), false /* slowable */)
	if err != nil {
		return s, err
	}
	s.redis, err = startRedis(ctx, o, dir("redis"))
	if err != nil {
		return s, err
	}
	if s.distance != nil {
		s.distance.setRoundTrip(roundTrip)
	}
	return s, s.awaitStartup(ctx)
}

func (s *drainServers) startKvd(ctx context.Context, o options, dir string, slowable bool) (err error) {
	o.distance = s.distance
	s.kvd, err = newKvd(o, dir, drainShards)
	if err != nil {
		return err
	}
	for _, n := range s.kvd.processes {
		n.slowable = slowable
	}
	s.started = time.Now()
	if err := launch(ctx, s.kvd, 0 /* settle */); err != nil {
		return err
	}

	addrs, err := s.distance.reach(s.kvd.httpAddrs)
	for _, addr := range addrs {
		s.kvdURLs = append(s.kvdURLs, "http://"+addr)
	}
	return err
}

func (s *drainServers) awaitStartup(ctx context.Context) error {
	return pause(ctx, startupTime-time.Since(s.started))
}

func (s *drainServers) close() (err error) {
	if s.redis != nil {
		err = s.redis.processes.kill()
	}
	if s.postgres != nil {
		err = errors.Join(err, s.postgres.close())
	}
	if s.kvd != nil {
		err = errors.Join(err, s.kvd.processes.kill())
	}
	if s.distance != nil {
		s.distance.links.Close()
	}
	return err
}

// check fails if a server has exited, or a replica has dropped out.
func (s *drainServers) check(ctx context.Context) error {
	processes := slices.Concat(s.postgres.processes, s.redis.processes, s.kvd.processes)
	return errors.Join(processes.checkRunning(), s.postgres.checkQuorum(ctx), s.redis.checkReplicas(ctx))
}

// Indexes into drainLoad.aims and the result of kvdSystems.
const inGo, inTypeScript, inPython = 0, 1, 2

// kvdSystems returns kvd with its workers in each language.
func (s *drainServers) kvdSystems() (systems [3]drainSystem) {
	goProgram := drainProgram{[]string{drainBinary, kvdName}, s.kvd.endpoints}
	nodeProgram := drainProgram{[]string{"node", filepath.Join(drainSources, "worker.mjs"), kvdName}, s.kvdURLs}
	pythonProgram := drainProgram{[]string{"python3", filepath.Join(drainSources, "worker.py"), kvdName}, s.kvdURLs}
	with := func(language string, worker drainProgram) drainSystem {
		return drainSystem{name: "kvd, " + language, servers: s.kvd.processes, filler: goProgram, worker: worker, kvd: s.kvd}
	}
	return [3]drainSystem{with("Go", goProgram), with("TypeScript", nodeProgram), with("Python", pythonProgram)}
}

func (s *drainServers) systems(load drainLoad) []drainSystem {
	riverGo := drainProgram{[]string{drainBinary, "river"}, []string{s.postgres.url}}
	bullMQNode := drainProgram{[]string{"node", filepath.Join(drainSources, "worker.mjs"), "bullmq"}, []string{s.redis.addr}}
	own := s.kvdSystems()
	for i := range own {
		own[i].aim = load.aims[i]
	}

	const river = 0
	systems := []drainSystem{{"River, Go", river, 0, s.postgres.processes, riverGo, riverGo, nil}, own[inGo]}
	// BullMQ cannot complete a job in a transaction of the application.
	peer := river
	if !load.transaction {
		peer = len(systems)
		systems = append(systems, drainSystem{"BullMQ, TypeScript", peer, 0, s.redis.processes, bullMQNode, bullMQNode, nil})
	}
	for _, sys := range own[inTypeScript:] {
		sys.peer = peer
		systems = append(systems, sys)
	}
	return systems
}

// drainResult is a row of the report. CPU times are in microseconds per job.
type drainResult struct {
	Load      string  `json:"load"`
	System    string  `json:"system"`
	Rate      float64 `json:"jobs_per_second"`
	Ratio     summary `json:"ratio,omitzero"`
	Aim       float64 `json:"aim,omitzero"`
	ServerCPU float64 `json:"server_cpu_us"`
	WorkerCPU float64 `json:"worker_cpu_us"`
}

func newDrainResult(load drainLoad, sys drainSystem, rounds []sample) drainResult {
	return drainResult{
		Load:      load.label,
		System:    sys.name,
		Rate:      medianBy(rounds, throughput),
		Aim:       sys.aim,
		ServerCPU: medianBy(rounds, serverCPU),
		WorkerCPU: medianBy(rounds, clientCPU),
	}
}

// runDrain compares how fast workers empty a backlog with River on PostgreSQL, and with BullMQ on Redis.
func runDrain(ctx context.Context, o options) error {
	loads, err := selectByName(drainLoads, func(l drainLoad) string { return l.name }, o.onlyRows)
	if err != nil {
		return err
	}
	if o.quick {
		o.rounds = cmp.Or(o.rounds, 1)
	}
	o.rounds = cmp.Or(o.rounds, 3)

	var results []drainResult
	for len(loads) > 0 {
		roundTrip := loads[0].roundTrip
		isOther := func(l drainLoad) bool { return l.roundTrip != roundTrip }
		rows, err := drainOnNewServers(ctx, o, slices.DeleteFunc(slices.Clone(loads), isOther))
		if err != nil {
			return err
		}
		results = append(results, rows...)
		loads = slices.DeleteFunc(slices.Clone(loads), func(l drainLoad) bool { return !isOther(l) })
	}
	o.printProgress("every job has run exactly once\n")

	missed := slices.ContainsFunc(results, func(r drainResult) bool { return r.Ratio.Median < r.Aim })
	return printReport(o, results, missed, printDrainTable)
}

// drainOnNewServers measures loads that have the same round trip.
func drainOnNewServers(ctx context.Context, o options, loads []drainLoad) (results []drainResult, err error) {
	servers, err := startDrainServers(ctx, o, loads[0].roundTrip)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, servers.close()) }()

	for _, load := range loads {
		rows, err := servers.compare(ctx, o, load)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", load.label, err)
		}
		results = append(results, rows...)
	}
	return results, servers.check(ctx)
}

// compare interleaves the rounds of the systems, and returns a row for each.
func (s *drainServers) compare(ctx context.Context, o options, load drainLoad) (rows []drainResult, err error) {
	systems := s.systems(load)
	samples := make([][]sample, len(systems))
	for round := range o.rounds {
		queue := func(system int) string { return fmt.Sprintf("%s-%d-%d", load.name, round, system) }
		for i, sys := range systems {
			if err := sys.filler.fill(ctx, load, queue(i)); err != nil {
				return nil, fmt.Errorf("fill the queue of %s: %w", sys.name, err)
			}
		}
		if err := waitCheckpointed(ctx, s.kvd); err != nil {
			return nil, err
		}

		for i, sys := range systems {
			result, err := sys.measure(ctx, load, queue(i))
			if err != nil {
				return nil, fmt.Errorf("%s: %w", sys.name, err)
			}
			o.printProgress("%s, %s: %.0f jobs/s, %.0f µs of server CPU per job\n", sys.name, load.label, result.OpsPerSecond, result.ServerCPU)
			samples[i] = append(samples[i], result)
		}
	}

	for i, sys := range systems {
		row := newDrainResult(load, sys, samples[i])
		if sys.peer != i {
			row.Ratio = ratioOf(samples[i], samples[sys.peer], throughput)
		}
		rows = append(rows, row)
	}
	return rows, nil
}

// measure drains a queue, and leaves the servers idle. Their CPU time includes kvd's checkpoints.
func (sys drainSystem) measure(ctx context.Context, load drainLoad, queue string) (s sample, err error) {
	workers, err := sys.worker.start(ctx, load, queue)
	if err != nil {
		return s, err
	}
	defer workers.kill()

	before, err := sys.servers.cpuWithChildren()
	if err != nil {
		return s, err
	}
	window, err := workers.drain()
	if err != nil {
		return s, err
	}
	workers.kill()

	if sys.kvd != nil && !load.isClusterDiscarded {
		if err := waitCheckpointed(ctx, sys.kvd); err != nil {
			return s, err
		}
	}
	after, err := sys.servers.cpuWithChildren()
	if err != nil {
		return s, err
	}

	jobs := float64(load.jobs)
	s.OpsPerSecond = jobs / window.elapsed.Seconds()
	s.ServerCPU = float64((after - before).Microseconds()) / jobs
	s.ClientCPU = float64(window.used.Microseconds()) / jobs
	if sys.kvd != nil {
		err = sys.kvd.checkDrained(ctx, load, queue)
	}
	return s, err
}

// checkDrained fails if a queue has messages, or a job lacks its result. Unlike the workers of the peers, those of kvd report a job
// before its ack.
func (k *kvd) checkDrained(ctx context.Context, load drainLoad, queue string) (err error) {
	c, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()

	if load.queues > 0 {
		names, _, err := concurrency.QueuePage(ctx, c, 1, "" /* token */, concurrency.NamePrefix(queue))
		if len(names) > 0 {
			return fmt.Errorf("the workers have stopped, but queue %s is not empty", names[0])
		}
		return err
	}
	depth, err := concurrency.NewQueue(c, queue).Depth(ctx)
	if err != nil {
		return err
	}
	if depth.Waiting+depth.Delayed+depth.Taken+depth.Dead > 0 {
		return fmt.Errorf("the workers have stopped, but the queue still has the depth %+v", depth)
	}
	if !load.transaction {
		return nil
	}

	results, err := c.Count(ctx, client.Prefix("{"+queue+"}/results/"))
	if err == nil && int(results.Count) != load.jobs {
		err = fmt.Errorf("%d jobs have stored %d results", load.jobs, results.Count)
	}
	return err
}

func printDrainTable(w io.Writer, results []drainResult) error {
	_, err := io.WriteString(w, drainTable(results).compact())
	return err
}

func drainTable(results []drainResult) markdownTable {
	table := markdownTable{{"load", "system", "jobs/s", "ratio (range)", "server CPU µs/job", "worker CPU µs/job"}}
	for _, r := range results {
		ratio := ""
		if r.Ratio != (summary{}) {
			ratio = fmt.Sprintf("%s (%s–%s)", formatRatio(r.Ratio.Median), formatRatio(r.Ratio.Min), formatRatio(r.Ratio.Max))
		}
		table = append(table, []string{r.Load, r.System, formatNumber(r.Rate), ratio, formatNumber(r.ServerCPU), formatNumber(r.WorkerCPU)})
	}
	return table
}
