package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/archive"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/check/cycles"
	"github.com/kvd-io/kvd/test/harness/disk"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/results"
	"github.com/kvd-io/kvd/test/harness/schedule"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// memtableBytes is so small that checkpoints, and truncations of the Raft log, happen often.
const memtableBytes = 8 << 10

// shortRetention keeps so little of the log that a follower needs a snapshot after some seconds away.
var shortRetention = shard.Retention{
	LogBytes: 1 << 20, LogEntries: 32, LogMinEntries: 16,
	Dedupe: 10 * time.Minute, DedupeRecords: 1 << 16, History: time.Minute,
}

// Sizes of TestFaults, in virtual time unless noted otherwise.
const (
	longRunTime     = 20 * time.Minute // length of a run if VIRTUAL or DURATION is set
	defaultRunTime  = 3 * time.Minute  // length of a run otherwise
	shortRunTime    = 45 * time.Second // the same with -short
	registerClients = 6                // clients of registers
	listClients     = 2                // clients of lists and counters
	bankClients     = 2                // clients of a bank, with watches of it, and of rooms
	leaseClients    = 2                // clients of locks, leases or queues
	watchClients    = 2                // each watches one of three ranges
	etcdClients     = 2
	pairClients     = 2
	diskBytes       = 128 << 20
	recoverTimeout  = time.Minute      // until all nodes are ready after the faults
	moveTimeout     = 2 * time.Minute  // until all replicas are where they should be
	quietTime       = 10 * time.Second // without faults, at the end
	busyTime        = 2 * time.Second  // last part of quietTime, without pauses between calls
	stuckLimit      = 2 * time.Minute  // of real time; a virtual second must take less, even on a busy machine
	minLatency      = 200 * time.Microsecond
	maxLatency      = 20 * time.Millisecond
	// maxDrillRecovery allows for one failed election.
	maxDrillRecovery = 5 * time.Second
	// maxBackups is about how many backups a run takes. Each is compared with all earlier ones.
	maxBackups = 60
	// checkTimeout limits the check of one tag, in real time. A linearizable history takes a thousandth of it, but
	// the machine may be busy. A history that is not linearizable could take forever.
	checkTimeout = time.Minute
)

// TestFaults runs clusters under random faults, for hours of virtual time if asked. Links break in one or both
// directions. Nodes crash, restart, lose their disks, and stay away until they need a snapshot. Clocks jump.
// Meanwhile, clients work on a few keys. Their results must be linearizable or strictly serializable, and all
// replicas must be equal in the end. Runs that can have slow disks begin with a schedule.Drill, which also checks the
// recovery time.
//
// By default, there is one short run of each kind. VIRTUAL sets the virtual time of all runs together, DURATION their
// real time, and LIFE the virtual time of each run. With DURATION, the test ends at the first failure. SEED repeats
// the one run that has printed it.
func TestFaults(t *testing.T) {
	total, real, length := durationFromEnv(t, "VIRTUAL"), durationFromEnv(t, "DURATION"), durationFromEnv(t, "LIFE")
	switch {
	case length > 0:
	case total > 0 || real > 0:
		length = longRunTime
	default:
		length = unlessShort(defaultRunTime, shortRunTime)
	}
	if total == 0 {
		total = runKindCount * length
	}
	length = min(length, total)
	sum := results.NewSummary("virtual time", "runs")
	defer sum.Report(t)
	if os.Getenv("SEED") != "" {
		runUnderFaults(t, seeded.Seed(t), length, sum)
		return
	}
	began, started := time.Now(), atomic.Int64{}
	more := func(n int64) bool {
		if real > 0 {
			return time.Since(began) < real && !t.Failed()
		}
		return time.Duration(n-1)*length < total
	}
	var all sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		all.Go(func() {
			for n := started.Add(1); more(n); n = started.Add(1) {
				t.Run(fmt.Sprintf("run %d", n), func(t *testing.T) { runUnderFaults(t, newSeedOfKind(t, uint64(n)), length, sum) })
			}
		})
	}
	all.Wait()
}

// runKindCount is the number of kinds of runs: there is one for each kind of work with leases on each kind of Raft log. The
// seed modulo runKindCount selects the kind.
const runKindCount = 3 * 2

// newSeedOfKind returns a random seed for one kind of run, so that the runs of a test use all kinds in turn.
func newSeedOfKind(t *testing.T, kind uint64) uint64 {
	t.Helper()
	seed := seeded.NewSeed(t)>>1/runKindCount*runKindCount + kind%runKindCount
	t.Logf("SEED=%d", seed)
	return seed
}

// durationFromEnv returns a duration from the environment, or 0 if the variable is not set.
func durationFromEnv(t *testing.T, name string) time.Duration {
	t.Helper()
	text := os.Getenv(name)
	if text == "" {
		return 0
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return d
}

// runUnderFaults runs a cluster under random faults, and checks the results of its clients.
func runUnderFaults(t *testing.T, seed uint64, length time.Duration, sum *results.Summary) {
	began := time.Now()
	rng := rand.New(rand.NewPCG(seed, 1))
	r := faultRun{seed: seed, faultTime: length, rng: rng, dir: t.TempDir()}
	// Without latency, calls would take no time and never overlap.
	r.latency = minLatency + time.Duration(rng.Int64N(int64(maxLatency-minLatency)))
	faults := slices.Clone(Faults)
	r.nodes = 3
	if rng.IntN(2) == 0 { // nodes join, leave, lose their disks and die
		r.nodes, r.joiners = 5, 2
		faults = append(faults, MemberFaults...)
	}
	if rng.IntN(2) == 0 { // shards are added and removed
		faults = append(faults, ShardFaults...)
	}
	if r.logStore() == raftlog.Node {
		faults = append(faults, SlowDiskFaults...)
	}
	if rng.IntN(2) == 0 && r.makeDisks(t) {
		faults = append(faults, DiskFaults...)
	}
	config := schedule.Config{Nodes: r.nodes, Joiners: r.joiners, Duration: length, Faults: faults}
	if rest, ok := config.AfterDrill(); ok && slices.Contains(faults, schedule.SlowDisk) {
		config, r.drill = rest, new(schedule.RandomDrill(rng))
	}
	r.schedule = schedule.Random(rng, config)
	// A failure in the bubble ends the test, so keep the files in a deferred call.
	defer func() {
		sum.Add(r.elapsed, &r.recorder, r.faultCounts, t.Failed())
		if t.Failed() {
			results.KeepFailure(t, r.filesToKeep())
		}
	}()
	run := r.filesToKeep()
	defer results.KeepCommand(t, run)()
	func() {
		defer r.clock.exitIfStuck(stuckLimit, length+time.Hour, run.Command)()
		synctest.Test(t, r.run)
	}()
	ops, txns := r.recorder.Ops(), r.recorder.Txns()
	t.Logf("%v of virtual time took %v; %d operations and %d transactions",
		r.elapsed.Round(time.Second), time.Since(began).Round(time.Millisecond), len(ops), len(txns))
	began = time.Now()
	if err := errors.Join(check.Registers(ops, checkTimeout, false), cycles.Check(txns), r.watches.Check(), r.keyspace.Check()); err != nil {
		t.Error(err)
	}
	t.Logf("checked in %v, with %d watched changes and %s", time.Since(began).Round(time.Millisecond), r.watches.EventCount(), r.keyspace.Summary())
}

// faultRun is one run of a cluster under faults, with its results.
type faultRun struct {
	seed        uint64
	faultTime   time.Duration // in virtual time, before the quiet end
	rng         *rand.Rand
	dir         string
	nodes       int
	joiners     int                   // see Config.Joiners
	latency     time.Duration         // of all links
	disks       map[string]*disk.Disk // nil: all data is in dir
	drill       *schedule.Drill       // played before the schedule; nil: none
	schedule    schedule.Schedule
	recorder    history.Recorder
	watches     workload.Watches
	keyspace    workload.Keyspace
	faultCounts map[schedule.Fault]int // how often each fault occurred
	elapsed     time.Duration          // in virtual time, including the quiet end
	clock       virtualClock
}

// logStore returns the kind of Raft logs.
func (r *faultRun) logStore() raftlog.Kind { return raftlog.Kinds[r.seed%uint64(len(raftlog.Kinds))] }

// takesBackups reports whether backups are taken. Every other run has none, because backups keep the history longer.
func (r *faultRun) takesBackups() bool { return r.seed/runKindCount%2 == 0 }

// makeDisks creates a disk for each node that can lose its power. It returns false if this machine cannot do that.
func (r *faultRun) makeDisks(t *testing.T) bool {
	r.disks = make(map[string]*disk.Disk)
	for i := range r.nodes {
		name := fmt.Sprintf("n%d", i+1)
		d, err := disk.New(t.TempDir(), name, diskBytes)
		if errors.Is(err, disk.ErrUnsupported) {
			t.Logf("LEFT OUT: %v: %v", DiskFaults, err)
			r.disks = nil
			return false
		}
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := d.Close(); err != nil {
				t.Error(err)
			}
		})
		r.disks[name] = d
	}
	return true
}

func (r *faultRun) run(t *testing.T) {
	defer r.clock.countSeconds()()
	start := time.Now()
	r.recorder.Start()
	c := Start(t, Config{
		Nodes: r.nodes, Joiners: r.joiners, Shards: 4, Retention: shortRetention, MemtableBytes: memtableBytes,
		Dir: r.dir, Disks: r.disks, Rand: r.rng, Latency: r.latency, LogStore: r.logStore(), Etcd: true,
	})
	defer c.Close()
	c.WaitReady(recoverTimeout, slices.Sorted(maps.Keys(c.nodes))...)
	if r.joiners > 0 {
		if err := c.ensureOperator().SetHealAfter(timeoutContext(t, recoverTimeout)); err != nil {
			t.Fatal(err)
		}
	}
	m, err := c.Connect("mapper", client.Config{}).Admin().ClusterMap(timeoutContext(t, recoverTimeout))
	if err != nil {
		t.Fatal(err)
	}
	tagByShard := check.KeyPerShard(m, "tag")
	tags := [2]string{tagByShard[1], tagByShard[2]}
	work := workload.Registers{
		Recorder: &r.recorder, TagsPerEpoch: 3, EpochLength: 20 * time.Second,
		BurstLength: 150 * time.Millisecond, BurstInterval: 3 * time.Second, CallTimeout: 3 * time.Second,
	}
	lists := workload.Lists{Recorder: &r.recorder, ListsPerEpoch: 4, EpochLength: time.Minute, Pause: 2 * time.Second, CallTimeout: 3 * time.Second}
	counters := workload.Counters{Recorder: &r.recorder, Counters: 3, Pause: 2 * time.Second, CallTimeout: 3 * time.Second}
	bank := workload.Bank{Recorder: &r.recorder, Accounts: 6, Pause: 2 * time.Second, CallTimeout: 3 * time.Second}
	rooms := workload.Rooms{Recorder: &r.recorder, Rooms: 3, Pause: 2 * time.Second, CallTimeout: 3 * time.Second}
	held := r.leaseWork()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var all sync.WaitGroup
	for i := range leaseClients {
		cl := c.Connect(fmt.Sprintf("holder%d", i), client.Config{Unary: i%2 == 0})
		rng := rand.New(rand.NewPCG(r.seed, uint64(600+i)))
		all.Go(func() { held.Run(ctx, cl, i, rng) })
	}
	for i := range bankClients {
		cl := c.Connect(fmt.Sprintf("banker%d", i), client.Config{Unary: i%2 == 0})
		rng, otherRng := rand.New(rand.NewPCG(r.seed, uint64(400+i))), rand.New(rand.NewPCG(r.seed, uint64(500+i)))
		all.Go(func() { bank.Run(ctx, cl, i, rng) })
		all.Go(func() { rooms.Run(ctx, cl, i, otherRng) })
		all.Go(func() { bank.Watch(ctx, cl) })
	}
	for i := range listClients {
		cl := c.Connect(fmt.Sprintf("lister%d", i), client.Config{Unary: i%2 == 0})
		rng, otherRng := rand.New(rand.NewPCG(r.seed, uint64(100+i))), rand.New(rand.NewPCG(r.seed, uint64(200+i)))
		all.Go(func() { lists.Run(ctx, cl, i, rng) })
		all.Go(func() { counters.Run(ctx, cl, i, otherRng) })
	}
	pairs := workload.Pairs{Recorder: &r.recorder, Bursts: &work, Tags: tags, PerClient: 2, CallTimeout: 3 * time.Second}
	for i := range pairClients {
		cl := c.Connect(fmt.Sprintf("pairs%d", i), client.Config{Unary: i%2 == 0})
		rng := rand.New(rand.NewPCG(r.seed, uint64(1000+i)))
		all.Go(func() { pairs.Run(ctx, cl, i, rng) })
	}
	for i := range registerClients {
		cl := c.Connect(fmt.Sprintf("app%d", i), client.Config{Unary: i%2 == 0})
		rng := rand.New(rand.NewPCG(r.seed, uint64(2+i)))
		all.Go(func() { work.Run(ctx, cl, i, rng) })
	}
	backups := workload.Backups{
		Recorder: &r.recorder, Archive: archive.New(archive.FolderStore(filepath.Join(r.dir, "archive"))),
		Registers: &work, Lists: &lists, Bank: &bank, Rooms: &rooms, Pause: max(4*time.Second, r.faultTime/maxBackups), CallTimeout: 20 * time.Second,
		FullDisks: r.disks != nil,
	}
	if r.takesBackups() {
		archivist, follower := c.Connect("archivist", client.Config{}), c.Connect("follower", client.Config{})
		all.Go(func() { backups.Run(ctx, archivist, rand.New(rand.NewPCG(r.seed, 700))) })
		all.Go(func() { backups.Follow(ctx, follower, rand.New(rand.NewPCG(r.seed, 701))) })
	}
	r.keyspace.Recorder, r.keyspace.Bursts, r.keyspace.CallTimeout = &r.recorder, &work, 3*time.Second
	for i := range etcdClients {
		nodes, rng := c.ConnectEtcd(fmt.Sprintf("etcd%d", i)), rand.New(rand.NewPCG(r.seed, uint64(800+i)))
		all.Go(func() { r.keyspace.Run(ctx, nodes, i, rng) })
	}
	watching, unwatch := context.WithCancel(t.Context())
	defer unwatch()
	var watched sync.WaitGroup
	etcdWatcher := c.ConnectEtcd("etcdwatcher")
	watched.Go(func() {
		if err := r.keyspace.Watch(watching, etcdWatcher, rand.New(rand.NewPCG(r.seed, 900))); err != nil {
			t.Error(err)
		}
	})
	r.watches.Recorder, r.watches.ProgressInterval = &r.recorder, 10*time.Second
	for i := range watchClients {
		cl := c.Connect(fmt.Sprintf("watcher%d", i), client.Config{})
		rng := rand.New(rand.NewPCG(r.seed, uint64(300+i)))
		watched.Go(func() {
			if err := r.watches.Run(watching, cl, int(r.seed%3)+i, rng); err != nil {
				t.Error(err)
			}
		})
	}
	if r.drill != nil {
		r.checkRecovery(t, c, work.BurstOnFaults(c))
	}
	r.faultCounts, err = schedule.Play(t.Context(), r.schedule, work.BurstOnFaults(c))
	if err != nil {
		t.Error(err)
	}
	c.AwaitRecovery(recoverTimeout)
	if r.faultCounts[schedule.AddShard]+r.faultCounts[schedule.RemoveShard] > 0 {
		if err := check.AwaitNoMoves(timeoutContext(t, moveTimeout), c.Connect("planned", client.Config{})); err != nil {
			t.Error(err)
		}
	}
	quiet := r.recorder.Elapsed()
	time.Sleep(quietTime - busyTime)
	work.RunBursts(busyTime)
	served := r.recorder.CheckCalls(quiet, workload.BackupsWorkName)
	for end := quiet + recoverTimeout; r.takesBackups() && r.recorder.CheckCalls(quiet) != nil && r.recorder.Elapsed() < end; {
		time.Sleep(time.Second) // two backups may be more than quietTime apart
	}
	cancel()
	all.Wait()
	r.elapsed = time.Since(start)
	if err := cmp.Or(served, r.recorder.CheckCalls(quiet)); err != nil {
		t.Error(err)
	}
	reader := c.Connect("reader", client.Config{})
	if err := held.Check(timeoutContext(t, recoverTimeout), reader); err != nil { // its leases end, and watches must see that
		t.Error(err)
	}
	if r.takesBackups() {
		if err := backups.Check(timeoutContext(t, recoverTimeout), reader); err != nil {
			t.Error(err)
		}
		t.Log(&backups)
	}
	if err := r.keyspace.Finish(timeoutContext(t, recoverTimeout), c.ConnectEtcd("etcdreader")); err != nil {
		t.Error(err)
	}
	mark, err := reader.Put(timeoutContext(t, recoverTimeout), "mark", nil)
	if err != nil {
		t.Error(err)
		unwatch()
	}
	r.watches.Finish(mark.Revision)
	defer time.AfterFunc(recoverTimeout, unwatch).Stop()
	watched.Wait()
	reading := timeoutContext(t, recoverTimeout)
	if err := errors.Join(r.watches.CheckFinalKeys(reading, reader), work.ReadAll(reading, reader, registerClients), pairs.Check(reading, reader),
		lists.ReadAll(reading, reader, listClients), counters.Check(reading, reader), bank.Check(reading, reader), rooms.Check(reading, reader)); err != nil {
		t.Error(err)
	}
	if err := errors.Join(c.ensureOperator().RemoveDead(timeoutContext(t, moveTimeout)),
		c.awaitMembers(timeoutContext(t, moveTimeout), reader, c.Names())); err != nil {
		t.Error(err)
	}
	if err := check.Replicas(timeoutContext(t, recoverTimeout), reader); err != nil {
		t.Error(err)
	}
	prepares := make(map[string]float64)
	for name := range c.nodes {
		for _, via := range prepareMessages {
			prepares[via] += c.Metric(name, "kvd_txn_prepares_total", via)
		}
	}
	t.Logf("prepares since the last restart of each node: %v", prepares)
	t.Log(&bank)
	t.Log(&rooms)
	t.Log(held)
}

// checkRecovery plays the drill. Writes must resume without waiting for the slow disk.
func (r *faultRun) checkRecovery(t *testing.T, c *Cluster, target schedule.Target) {
	write, err := workload.AllShardsWriter(timeoutContext(t, recoverTimeout), c.Connect("driller", client.Config{}))
	if err != nil {
		t.Error(err)
		return
	}
	recovery, err := r.drill.Run(t.Context(), target, write)
	t.Logf("%v: writes resumed after %v", r.drill, recovery)
	if err != nil {
		t.Errorf("%v: %v", r.drill, err)
	}
	if recovery > maxDrillRecovery {
		t.Errorf("%v: writes resumed after %v, want at most %v", r.drill, recovery, maxDrillRecovery)
	}
}

// leaseWork returns the kind of work with leases in this run. There is only one, because it makes as many calls as
// all other work together.
func (r *faultRun) leaseWork() contendedWork {
	return []contendedWork{
		&workload.Locks{
			Recorder:           &r.recorder,
			Locks:              1,
			Pause:              4 * time.Second,
			TTL:                2 * time.Second,
			Patience:           20 * time.Second,
			ExclusiveAfterLoss: 100 * time.Millisecond,
		},
		&workload.Leases{Recorder: &r.recorder, Pause: 4 * time.Second, TTL: 2 * time.Second, CallTimeout: 3 * time.Second},
		&workload.Queues{Recorder: &r.recorder, Pause: 2 * time.Second, Visibility: 2 * time.Second, CallTimeout: 3 * time.Second},
	}[r.seed%3]
}

// filesToKeep returns what to keep if the run fails.
func (r *faultRun) filesToKeep() results.Run {
	dirs := []string{r.dir}
	for _, name := range slices.Sorted(maps.Keys(r.disks)) {
		dirs = append(dirs, r.disks[name].Dir())
	}
	return results.Run{
		Name:    fmt.Sprintf("virtual-%d", r.seed),
		Command: fmt.Sprintf("SEED=%d LIFE=%v go test ./test/integration/sim -run '^TestFaults$' -v", r.seed, r.faultTime),
		Files: map[string]string{
			"registers": history.FormatLines(r.recorder.Ops()), "lists": history.FormatLines(r.recorder.Txns()),
			"watches": r.watches.String(), "schedule": r.schedule.String(), "keyspace": r.keyspace.String(),
		},
		Dirs: dirs,
	}
}
