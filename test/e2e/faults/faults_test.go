package faults

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/check/cycles"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/results"
	"github.com/kvd-io/kvd/test/harness/schedule"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// Sizes of TestFaults.
const (
	defaultTotalTime = 20 * time.Second
	meanNodeGap      = 3 * time.Second // mean time between two faults of nodes in tests of upgrades
	maxRoundTime     = 2 * time.Minute // maximum length of a round, which has one cluster and one history
	minRoundTime     = 5 * time.Second // a shorter round would be useless
	registerClients  = 8               // clients of registers
	listClients      = 2               // clients of lists and counters
	watchClients     = 3
	etcdClients      = 2                // plus one that watches
	burstTime        = 10 * time.Second // how long all clients work after the faults, or longer, until each was served
	// maxRecoveryTime limits each wait after the faults. TestFaults in test/integration/sim checks how long recovery takes.
	maxRecoveryTime = cluster.WaitTimeout
	checkLimit      = cluster.WaitTimeout // time to check one tag
	// maxRoundDelay is how much longer than its planned time a round may take, because it also waits for nodes and clients.
	maxRoundDelay   = 8 * maxRecoveryTime
	maxFailedRounds = 5 // failed rounds before the test stops, because each stores its files
)

// durationEnv is the environment variable for the total time of TestFaults and TestRollingUpgrade.
const durationEnv = "DURATION"

// TestFaults runs clusters of processes while faults of all kinds happen, often several at a time, and clients work on
// a few keys. The history of the clients must be linearizable. Each node must recover, have the same data as the
// others, and stop without an error. A round begins with a schedule.Drill.
//
// DURATION is the total time, 20 s by default. It is divided into rounds, each with a new cluster and seed. SEED is the
// seed of the first round.
func TestFaults(t *testing.T) {
	parallelIfShort(t)
	playRounds(t, "real processes", false /* isUpgrade */)
}

// TestRollingUpgrade is like TestFaults, but each start of a node chooses between the latest release and the current
// version. The cluster starts with the release and its gateways. Each round ends with faultTarget.upgrade.
func TestRollingUpgrade(t *testing.T) {
	parallelIfShort(t)
	playRounds(t, "rolling upgrade", true /* isUpgrade */)
}

// parallelIfShort runs the test in parallel unless DURATION is set. In short rounds, nodes and clients mostly wait.
func parallelIfShort(t *testing.T) {
	t.Helper()
	if os.Getenv(durationEnv) == "" {
		t.Parallel()
	}
}

// playRounds runs rounds with the current version alone, or also with the latest release.
func playRounds(t *testing.T, name string, isUpgrade bool) {
	t.Helper()
	total := defaultTotalTime
	if env := os.Getenv(durationEnv); env != "" {
		var err error
		total, err = time.ParseDuration(env)
		if err != nil {
			t.Fatalf("DURATION: %v", err)
		}
	}

	seed := seeded.Seed(t)
	rounds, began := results.NewSummary(name, "rounds"), time.Now()
	for i := 1; rounds.FailedRuns() < maxFailedRounds; i++ {
		left := (total - time.Since(began)).Round(time.Second)
		if i > 1 && left < minRoundTime {
			break
		}
		r := round{test: t.Name(), isUpgrade: isUpgrade, seed: seed, duration: min(left, maxRoundTime)}
		ok := t.Run(fmt.Sprintf("round %d", i), r.run)
		rounds.Add(results.Count(r.duration, &r.recorder, r.faultCounts), !ok)
		t.Logf("round %d, %s: %v", i, r.repeatCommand(), rounds)
		seed = rand.New(rand.NewPCG(seed, 0)).Uint64()
	}
	rounds.Report(t)
}

// round is a run of one cluster, with its history and faults.
type round struct {
	test        string
	isUpgrade   bool // some nodes run the latest release
	seed        uint64
	duration    time.Duration
	drill       *schedule.Drill // played before the schedule; nil: none
	schedule    schedule.Schedule
	recorder    history.Recorder
	watches     workload.Watches
	keyspace    workload.Keyspace // etcd workload; not used in upgrades, which run startAPIs instead
	faultCounts map[schedule.Fault]int
}

func (r *round) run(t *testing.T) {
	// The test process runs without a time limit.
	defer time.AfterFunc(r.duration+maxRoundDelay, func() { panic("the round takes too long: " + r.repeatCommand()) }).Stop()

	s := targetOptions{nodes: 4, joiners: 1}
	if r.isUpgrade {
		s = targetOptions{nodes: 3, releasedProgram: cluster.BuildLatestWithFaults(t)}
	}
	config := schedule.Config{Nodes: s.nodes, Joiners: s.joiners, Duration: r.duration}
	if r.isUpgrade {
		config.MeanNodeGap, config.LongCrashDuration = meanNodeGap, meanNodeGap
	}

	x := newTarget(t, rand.New(rand.NewPCG(r.seed, 2)), s, func(x *faultTarget) { r.keepFiles(t, x) })
	config.Faults = x.supportedFaults()
	if s.joiners > 0 {
		config.Faults = append(config.Faults, memberFaults...)
	}
	if rest, ok := config.AfterDrill(); ok && !r.isUpgrade {
		config, r.drill = rest, new(schedule.RandomDrill(rand.New(rand.NewPCG(r.seed, 1100))))
	}
	r.schedule = schedule.Random(rand.New(rand.NewPCG(r.seed, 1)), config)
	defer results.KeepCommand(t, r.filesToKeep())()

	began := time.Now()
	if err := x.awaitAllReady(maxRecoveryTime); err != nil {
		t.Fatal(err)
	}
	t.Logf("all nodes were ready %v after their start", time.Since(began).Round(time.Millisecond))
	if s.joiners > 0 {
		if err := x.operator.SetHealAfter(t.Context()); err != nil {
			t.Fatal(err)
		}
	}

	if err := r.runAndCheck(t, x); err != nil {
		t.Error(err)
	} else {
		x.checkData(t)
		if r.isUpgrade {
			x.upgrade(t)
			x.checkData(t)
		}
		for _, i := range x.joinedNodes() {
			x.cluster.Stop(i)
		}
	}

	began = time.Now()
	ops, txns := r.recorder.Ops(), r.recorder.Txns()
	if err := errors.Join(check.Registers(ops, checkLimit), cycles.Check(txns), r.watches.Check(), r.keyspace.Check()); err != nil {
		t.Error(err)
	}
	t.Logf("checked in %v: %d operations, %d transactions, %d events of watches, %s",
		time.Since(began).Round(time.Millisecond), len(ops), len(txns), r.watches.EventCount(), r.keyspace.Summary())
}

// runAndCheck lets the faults happen while clients work, waits until the cluster has recovered, and checks the results.
func (r *round) runAndCheck(t *testing.T, x *faultTarget) error {
	r.recorder.Disturbed = x.disturbed()
	r.recorder.Start()
	work := workload.Registers{
		Recorder:      &r.recorder,
		TagsPerEpoch:  6,
		EpochLength:   10 * time.Second,
		BurstLength:   500 * time.Millisecond,
		BurstInterval: time.Second,
		CallTimeout:   3 * time.Second,
	}
	lists := workload.Lists{Recorder: &r.recorder, ListsPerEpoch: 4, EpochLength: 10 * time.Second, Pause: 200 * time.Millisecond, CallTimeout: 3 * time.Second}
	counters := workload.Counters{Recorder: &r.recorder, Counters: 3, Pause: 200 * time.Millisecond, CallTimeout: 3 * time.Second}

	ctx, cancel := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer cancel()
	recipes, err := r.startRecipes(x, &work, &lists)
	if err != nil {
		return err
	}

	for i := range registerClients {
		cl := x.connect(client.Config{Unary: i%2 == 0})
		rng := rand.New(rand.NewPCG(r.seed, uint64(3+i)))
		workers.Go(func() { work.Run(ctx, cl, i, rng) })
	}
	for i := range listClients {
		cl := x.connect(client.Config{Unary: i%2 == 0})
		rng, others := rand.New(rand.NewPCG(r.seed, uint64(100+i))), rand.New(rand.NewPCG(r.seed, uint64(200+i)))
		workers.Go(func() { lists.Run(ctx, cl, i, rng) })
		workers.Go(func() { counters.Run(ctx, cl, i, others) })
	}

	watching, unwatch := context.WithCancel(t.Context())
	var watchers sync.WaitGroup
	defer watchers.Wait()
	defer unwatch()
	r.watches.Recorder = &r.recorder
	r.watches.ProgressInterval = time.Second
	for i := range watchClients {
		cl := x.connect(client.Config{})
		rng := rand.New(rand.NewPCG(r.seed, uint64(300+i)))
		watchers.Go(func() {
			if err := r.watches.Run(watching, cl, i, rng); err != nil && t.Context().Err() == nil {
				t.Error(err)
			}
		})
	}

	if !r.isUpgrade {
		r.keyspace.Recorder = &r.recorder
		r.keyspace.Bursts = &work
		r.keyspace.CallTimeout = 3 * time.Second
		for i := range etcdClients {
			nodes, rng := x.connectEtcd(), rand.New(rand.NewPCG(r.seed, uint64(900+i)))
			workers.Go(func() { r.keyspace.Run(ctx, nodes, i, rng) })
		}
		nodes, rng := x.connectEtcd(), rand.New(rand.NewPCG(r.seed, 1000))
		watchers.Go(func() {
			if err := r.keyspace.Watch(watching, nodes, rng); err != nil && t.Context().Err() == nil {
				t.Error(err)
			}
		})
	}

	finishAPIs := func() error { return nil }
	if r.isUpgrade {
		finishAPIs = x.startAPIs()
	}

	if r.drill != nil {
		err := x.checkRecovery(t, work.BurstOnFaults(x), *r.drill)
		if err != nil && !errors.Is(err, schedule.ErrNoEffect) {
			return fmt.Errorf("%v: %w", r.drill, err)
		}
	}
	r.faultCounts, err = schedule.Play(t.Context(), r.schedule, work.BurstOnFaults(x.wrongClocks.Track(x)))
	if err != nil {
		return err
	}

	faultsEnded := time.Now()
	if err := x.awaitAllReady(maxRecoveryTime); err != nil {
		return err
	}
	t.Logf("all nodes were ready %v after the last fault", time.Since(faultsEnded).Round(time.Millisecond))
	if r.isUpgrade {
		t.Logf("nodes were upgraded %d times, and downgraded %d times", x.upgrades, x.downgrades)
	}

	quietSince := r.recorder.Elapsed()
	if err := recipes.notifyFaultsEnded(); err != nil {
		return err
	}
	// The sessions of these workloads expire during the bursts, before the recipes check that no lease is left.
	if err := finishAPIs(); err != nil {
		return err
	}

	work.RunBursts(burstTime)
	for end := r.recorder.Elapsed() + maxRecoveryTime; r.recorder.CheckCalls(quietSince) != nil && r.recorder.Elapsed() < end; {
		work.RunBursts(time.Second) // some clients still wait for a lock
	}
	cancel()
	workers.Wait()

	// End the recipes first, because no key may change once the watches have ended: the recipes' checks write keys, and
	// their leases expire.
	err = errors.Join(recipes.stopAndCheck(), r.recorder.CheckCalls(quietSince))
	reading, done := context.WithTimeout(t.Context(), maxRecoveryTime)
	defer done()
	if !r.isUpgrade {
		if finishErr := r.keyspace.Finish(reading, x.connectEtcd()); finishErr != nil {
			return errors.Join(err, finishErr)
		}
	}

	reader := x.connect(client.Config{})
	mark, markErr := reader.Put(reading, "mark", nil)
	if markErr != nil {
		return errors.Join(err, markErr)
	}
	err = errors.Join(err, r.watches.Finish(reading, reader, mark.Revision))
	defer time.AfterFunc(maxRecoveryTime, unwatch).Stop()
	watchers.Wait()

	reading, done = context.WithTimeout(t.Context(), maxRecoveryTime)
	defer done()
	return errors.Join(err, r.watches.CheckFinalKeys(), work.ReadAll(reading, reader, registerClients),
		lists.ReadAll(reading, reader, listClients), counters.Check(reading, reader))
}

// checkData compares the data of all nodes.
func (x *faultTarget) checkData(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), maxRecoveryTime)
	defer cancel()
	cl := x.connect(client.Config{})
	dirs := map[string]string{}
	for _, i := range x.joinedNodes() {
		n := x.cluster.Node(i)
		dirs[n.Name] = n.DataDir
	}
	if x.joiners > 0 {
		err := errors.Join(x.operator.RemoveDead(ctx), check.AwaitMembers(ctx, cl, slices.Sorted(maps.Keys(dirs))), check.AwaitDirectories(ctx, cl, dirs))
		if err != nil {
			t.Error(err)
		}
	}
	if err := check.Replicas(ctx, cl); err != nil {
		t.Error(err)
	}
}

// repeatCommand returns the command that repeats the round.
func (r *round) repeatCommand() string {
	return fmt.Sprintf("SEED=%d DURATION=%v go test ./test/e2e/faults -count=1 -v -run '^%s$'", r.seed, r.duration, strings.ReplaceAll(r.test, "/", "$/^"))
}

// filesToKeep returns what is stored if the round fails, except for the logs and data of the nodes.
func (r *round) filesToKeep() results.Run {
	return results.Run{
		Name:    fmt.Sprintf("%s-%d", strings.ReplaceAll(r.test, "/", "-"), r.seed),
		Command: r.repeatCommand(),
		Files: map[string]string{
			"registers": history.FormatLines(r.recorder.Ops()), "lists": history.FormatLines(r.recorder.Txns()),
			"watches": r.watches.String(), "schedule": r.schedule.String(), "keyspace": r.keyspace.String(),
		},
	}
}

func (r *round) keepFiles(t *testing.T, x *faultTarget) {
	e := r.filesToKeep()
	e.Dirs = x.dirs
	results.KeepFailure(t, e)
}
