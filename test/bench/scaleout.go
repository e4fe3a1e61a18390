package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// nodeProcs is the GOMAXPROCS that Go chooses in a container with a quota of up to two cores. Setting it makes the
	// nodes behave alike with both limiters and on any host.
	nodeProcs = "GOMAXPROCS=2"
	// idleWindow is how long the CPU usage of a cluster without requests is measured.
	idleWindow = time.Second
	// maxNodesShare is the share of the host that the budgets of all nodes may add up to. The load generator needs the rest.
	maxNodesShare = 0.6
	// generatorGCPercent spends memory to keep the load generator from becoming the bottleneck.
	generatorGCPercent = 400
)

// scaleCluster is one of the clusters that are compared.
type scaleCluster struct {
	System string `json:"system"`
	Nodes  int    `json:"nodes"`
}

func (c scaleCluster) String() string { return fmt.Sprintf("%s, %d nodes", c.System, c.Nodes) }

// scaleRound is one measurement of a row on a cluster.
type scaleRound struct {
	OpsPerSecond float64 `json:"ops_per_second"`
	// Errors includes errors during the warm-up and the drain.
	Errors     int64  `json:"errors"`
	FirstError string `json:"first_error,omitempty"`
	// These are percentages of the budget of a node. IdlePercent is what the mean node used without requests.
	BusiestPercent float64 `json:"busiest_percent_of_budget"`
	MeanPercent    float64 `json:"mean_percent_of_budget"`
	IdlePercent    float64 `json:"idle_percent_of_budget"`
	// GeneratorPercent is a percentage of a core.
	GeneratorPercent float64 `json:"generator_percent_of_core"`
}

// runScaleOut measures the throughput of clusters of several sizes, whose nodes all have the same CPU budget.
func runScaleOut(ctx context.Context, o options) error {
	rows, err := selectScaleRows(o.onlyRows)
	if err != nil {
		return err
	}
	clusters := scaleClusters(o)
	if err := checkBudgetFits(clusters, o.scaling.budgetPercent, runtime.NumCPU()); err != nil {
		return err
	}

	if o.scaling.limiter == "" {
		o.scaling.limiter = chooseLimiter()
	}
	debug.SetGCPercent(generatorGCPercent)
	results := &scaleResults{
		Machine:       o.machine,
		Limiter:       o.scaling.limiter,
		BudgetPercent: o.scaling.budgetPercent,
		WindowSeconds: o.scaling.window.Seconds(),
	}

	// The rounds that are complete are worth reporting even if a later one fails or is interrupted.
	err = measureScaleRounds(ctx, o, clusters, rows, results)
	if o.json {
		err = errors.Join(err, printJSONLines(os.Stdout, results.Points))
	} else {
		err = errors.Join(err, results.printTable(os.Stdout, clusters, rows))
	}

	if err == nil && o.checkAims && len(results.missedAims(rows)) > 0 {
		return errAimMissed
	}
	return err
}

func selectScaleRows(only []string) ([]scaleRow, error) {
	var names []string
	for _, r := range scaleRows {
		names = append(names, r.name)
	}
	for _, name := range only {
		if !slices.Contains(names, name) {
			return nil, fmt.Errorf("--only: there is no row %q, only %v", name, names)
		}
	}
	return slices.DeleteFunc(slices.Clone(scaleRows), func(r scaleRow) bool { return len(only) > 0 && !slices.Contains(only, r.name) }), nil
}

// scaleClusters returns the clusters in the order of the table's columns.
func scaleClusters(o options) (clusters []scaleCluster) {
	sizes := map[string]clusterSizes{kvdName: o.scaling.kvdSizes, etcdName: o.scaling.etcdSizes}
	for _, kind := range o.systemsOrDefault(kvdName, etcdName) {
		for _, n := range sizes[kind] {
			clusters = append(clusters, scaleCluster{kind, n})
		}
	}
	return clusters
}

// checkBudgetFits returns an error if the host, and not the budget, would limit a cluster.
func checkBudgetFits(clusters []scaleCluster, budgetPercent float64, cores int) error {
	for _, c := range clusters {
		most := maxNodesShare * 100 * float64(cores) / float64(c.Nodes)
		if budgetPercent > most {
			return fmt.Errorf("%d nodes with %g %% of a core each leave too little of %d cores for the load: use --budget %.1f or less, or fewer nodes",
				c.Nodes, budgetPercent, cores, most)
		}
	}
	return nil
}

// measureScaleRounds measures each cluster once per round, so that a slow phase of the host affects all of them.
func measureScaleRounds(ctx context.Context, o options, clusters []scaleCluster, rows []scaleRow, results *scaleResults) error {
	// An invalid path must not be found only after minutes.
	if err := o.scaling.writeResults(results); err != nil {
		return err
	}
	began := time.Now()
	rounds := o.plan().rounds
	bySize := slices.SortedStableFunc(slices.Values(clusters), func(a, b scaleCluster) int { return cmp.Compare(a.Nodes, b.Nodes) })
	for round := range rounds {
		for _, c := range bySize {
			o.printProgress("round %d of %d, after %s: %s\n", round+1, rounds, time.Since(began).Round(time.Second), c)
			err := measureScaleCluster(ctx, o, c, rows, results)
			if err := errors.Join(err, o.scaling.writeResults(results)); err != nil {
				return fmt.Errorf("round %d: %s: %w", round+1, c, err)
			}
		}
	}
	o.printProgress("%d rounds in %s\n", rounds, time.Since(began).Round(time.Second))
	return nil
}

// measureScaleCluster measures the rows on a new cluster, which has a shard per node.
func measureScaleCluster(ctx context.Context, o options, c scaleCluster, rows []scaleRow, results *scaleResults) (err error) {
	rows = slices.DeleteFunc(slices.Clone(rows), func(r scaleRow) bool { return c.System == etcdName && !r.withEtcd })
	if len(rows) == 0 {
		return nil
	}

	dir, err := os.MkdirTemp(o.dir, fmt.Sprintf("%s-%d-", c.System, c.Nodes))
	if err != nil {
		return err
	}
	o.nodes = c.Nodes
	sys, err := newSystem(c.System, o, dir, c.Nodes)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()

	for _, n := range sys.nodes() {
		n.env = append(n.env, nodeProcs)
	}
	if err := launch(ctx, sys, 0); err != nil {
		return err
	}

	run, err := prepareScaleRun(ctx, sys, o.scaling)
	if err != nil {
		return err
	}
	kill, err := limitCPU(ctx, o.scaling.limiter, sys.nodes(), o.scaling.budgetPercent/100)
	if err != nil {
		return errors.Join(err, run.close())
	}
	defer func() { err = errors.Join(err, run.close(), kill()) }()

	idle, err := run.observe(ctx, new(closedLoop), idleWindow)
	if err != nil {
		return err
	}
	for _, r := range rows {
		m, err := run.measure(ctx, r)
		if err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
		m.IdlePercent = idle.MeanPercent
		results.add(r.name, c, m)
		o.printProgress("  %-14s %8.0f ops/s  budget used: busiest %3.0f %%, mean %3.0f %%, idle %2.0f %%  generator %3.0f %% of a core  errors %d %s\n",
			r.name, m.OpsPerSecond, m.BusiestPercent, m.MeanPercent, m.IdlePercent, m.GeneratorPercent, m.Errors, m.FirstError)
	}
	return nil
}

// scaleRun is a cluster with its keys and clients.
type scaleRun struct {
	nodes          nodes
	options        scalingOptions
	data           *scaleData
	batched, unary []target
}

// prepareScaleRun does all that must not count against the budget: it loads the keys and opens the connections.
func prepareScaleRun(ctx context.Context, sys system, o scalingOptions) (*scaleRun, error) {
	r := &scaleRun{nodes: sys.nodes(), options: o, data: newScaleData(len(sys.nodes()))}
	if err := r.connect(sys); err != nil {
		return nil, errors.Join(err, r.close())
	}
	if err := r.fill(ctx); err != nil {
		return nil, errors.Join(err, r.close())
	}
	if err := waitCheckpointed(ctx, sys); err != nil {
		return nil, errors.Join(err, r.close())
	}
	return r, nil
}

func (r *scaleRun) connect(sys system) error {
	for range r.nodes {
		batched, err := sys.connectTarget(false)
		if err != nil {
			return err
		}
		r.batched = append(r.batched, batched)
		unary, err := sys.connectTarget(true)
		if err != nil {
			return err
		}
		r.unary = append(r.unary, unary)
	}
	return nil
}

func (r *scaleRun) fill(ctx context.Context) (err error) {
	if err := r.data.store(ctx, r.batched[0]); err != nil {
		return fmt.Errorf("load keys: %w", err)
	}
	if t, ok := r.batched[0].(sharded); ok {
		r.data.shardOf, err = t.shardOf(ctx)
		if err != nil {
			return err
		}
	}
	// An untagged range connects a client to all leaders.
	var ranges errgroup.Group
	for _, t := range slices.Concat(r.batched, r.unary) {
		ranges.Go(func() error { return r.data.rangeUntagged(ctx, t) })
	}
	if err := ranges.Wait(); err != nil {
		return fmt.Errorf("connect clients: %w", err)
	}
	return nil
}

func (r *scaleRun) close() (err error) {
	for _, t := range slices.Concat(r.batched, r.unary) {
		err = errors.Join(err, t.close())
	}
	return err
}

func (r *scaleRun) measure(ctx context.Context, row scaleRow) (m scaleRound, err error) {
	targets := map[clientKind][]target{batchedClients: r.batched, sharedClient: r.batched[:1], unaryClients: r.unary}[row.clients]
	load := startClosedLoop(ctx, row.callersPerNode*len(r.nodes), func(ctx context.Context, caller int) error {
		return row.operation(r.data, ctx, targets[caller%len(targets)])
	})
	err = pause(ctx, scaleWarmUp)
	if err == nil {
		m, err = r.observe(ctx, load, r.options.window)
	}
	load.stop()
	m.Errors, m.FirstError = load.failed.take()
	return m, errors.Join(err, r.nodes.checkRunning())
}

// observe measures the throughput of a load and the CPU usage over the same window.
func (r *scaleRun) observe(ctx context.Context, load *closedLoop, window time.Duration) (scaleRound, error) {
	opsBefore := load.succeeded.Load()
	before, err := r.nodes.readCPU()
	if err != nil {
		return scaleRound{}, err
	}

	if err := pause(ctx, window); err != nil {
		return scaleRound{}, err
	}
	ops := load.succeeded.Load() - opsBefore
	after, err := r.nodes.readCPU()
	if err != nil {
		return scaleRound{}, err
	}

	busiest, mean, self := after.coresSince(before)
	budget := r.options.budgetPercent / 100
	return scaleRound{
		OpsPerSecond:     roundToTenth(float64(ops) / after.takenAt.Sub(before.takenAt).Seconds()),
		BusiestPercent:   roundToTenth(100 * busiest / budget),
		MeanPercent:      roundToTenth(100 * mean / budget),
		GeneratorPercent: roundToTenth(100 * self),
	}, nil
}
