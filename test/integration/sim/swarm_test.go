package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/schedule"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const adminHost = "checker"

// swarm is one run of TestFaults: a cluster with the features of a seed.
type swarm struct {
	t         *testing.T
	seed      uint64
	features  []string
	faultTime time.Duration // virtual time before the quiet end

	// Set by feature.configure.
	config        Config
	faults        []schedule.Fault
	clientOptions []func(cfg *client.Config, rng *rand.Rand)

	cluster    *Cluster
	admin      *client.Client
	recorder   history.Recorder
	identities workload.Identities
	shared     sharedWorkloads
	nodes      runningNodes
	verdict    verdict
	*activity

	started chan struct{} // closed when all features have started
	wake    notify.Signal // ends the pauses of workloads
	copying chan string   // offers the name of a node while it copies slots
	copied  sync.Map      // names of the nodes that have copied slots since their last decision

	ttlElapses sync.Map // by value: when the TTL of a put elapses at the earliest

	// slowWork names the workloads whose requests may be more than quietTime apart.
	slowWork []string
	// abandonsHolds is set by features that leave history holds to expire. See checkNoHolds.
	abandonsHolds, awaitsHolds bool
	// files are saved if the run fails.
	files map[string]fmt.Stringer

	clients, disturbers routines
	disturbances        []func(context.Context) // see duringFaults
	finalChecks         [phaseCount][]func(context.Context) error
	historyChecks       []func() error

	drill         *schedule.Drill // played before the schedule; nil: none
	schedule      schedule.Schedule
	scheduleStart time.Duration
	faultCounts   map[schedule.Fault]int
	wrongClocks   schedule.WrongClocks
	elapsed       time.Duration // virtual time, including the quiet end
	clock         virtualClock
}

// phase orders the checks at the end of a run.
type phase int

const (
	// cleanupPhase follows the end of the clients. Workloads check their results, and may still write.
	cleanupPhase phase = iota
	// readPhase begins when no lease is left. No key changes anymore.
	readPhase
	// disasterPhase follows the checks of the whole cluster, and may destroy it.
	disasterPhase
	phaseCount
)

// routines is a group of goroutines that are canceled together.
type routines struct {
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

func (r *routines) begin(ctx context.Context)      { r.ctx, r.cancel = context.WithCancel(ctx) }
func (r *routines) run(work func(context.Context)) { r.running.Go(func() { work(r.ctx) }) }

func (r *routines) stop() {
	r.cancel()
	r.running.Wait()
}

// sleepFor returns false if ctx is done.
func sleepFor(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func durationBelow(rng *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(rng.Int64N(int64(limit)))
}

func (s *swarm) has(name string) bool { return slices.Contains(s.features, name) }

func (s *swarm) random(purpose ...any) *rand.Rand { return randomStream(s.seed, purpose...) }

// scaled stretches a duration that suits commits of up to 40 ms to the round trips and syncs of this run.
func (s *swarm) scaled(d time.Duration) time.Duration {
	return max(d, time.Duration(float64(d)*float64(s.commitTime())/float64(2*maxLatency)))
}

func (s *swarm) commitTime() time.Duration { return 2*s.config.Latency + 2*s.config.SyncDelay }

// paced shortens a workload's pause between requests if the run has few workloads.
func (s *swarm) paced(pause time.Duration) time.Duration {
	const crowded = 4
	return pause * time.Duration(min(max(countWorkloads(s.features), 1), crowded)) / crowded
}

func (s *swarm) callTimeout() time.Duration { return s.scaled(3 * time.Second) }

// longCallTimeout is for calls that may have to queue.
func (s *swarm) longCallTimeout() time.Duration { return s.scaled(10 * time.Second) }

// clientConfig draws the settings of a client.
func (s *swarm) clientConfig(host string) client.Config {
	rng := s.random("client", host)
	cfg := client.Config{Unary: rng.IntN(2) == 0}
	for _, option := range s.clientOptions {
		option(&cfg, rng)
	}
	if s.isFaultless() {
		s.boundCalls(host, &cfg)
	}
	s.checkTraces(&cfg)
	return cfg
}

// connect returns an administrator's client with random settings, on a new host.
func (s *swarm) connect(host string) *client.Client {
	return s.cluster.Connect(host, s.clientConfig(host))
}

// runClients runs a workload on several clients until the cluster has recovered from the faults.
func (s *swarm) runClients(name string, count int, work func(context.Context, *client.Client, int, *rand.Rand)) {
	for i := range count {
		cl := s.connect(fmt.Sprint(name, i))
		s.clients.run(func(ctx context.Context) { work(ctx, cl, i, s.random(name, i)) })
	}
}

// duringFaults adds work that begins with the faults, and is canceled when they end.
func (s *swarm) duringFaults(work func(context.Context)) {
	s.disturbances = append(s.disturbances, work)
}

// atEnd adds a check, which runs on the test's goroutine.
func (s *swarm) atEnd(p phase, check func(context.Context, *client.Client) error) {
	s.finalChecks[p] = append(s.finalChecks[p], func(ctx context.Context) error { return check(ctx, s.admin) })
}

// checkHistory adds a check that runs in real time, after the cluster has stopped.
func (s *swarm) checkHistory(check func() error) { s.historyChecks = append(s.historyChecks, check) }

func (s *swarm) deadline(d time.Duration) context.Context { return timeoutContext(s.t, s.scaled(d)) }

func (s *swarm) String() string {
	c := s.config
	return fmt.Sprintf("features %s; %d nodes, zones %v, %d shards, %s log, round trip %v, sync %v, memtable %d, retention %+v; faults %v",
		strings.Join(s.features, ","), c.Nodes, c.Zones, c.Shards, c.LogStore, 2*c.Latency, c.SyncDelay, c.MemtableBytes, c.Retention, s.faults)
}

// run is the life of the cluster, in a bubble.
func (s *swarm) run(t *testing.T) {
	defer s.clock.countSeconds()()
	s.t = t
	s.started = make(chan struct{})
	s.copying = make(chan string)
	s.recorder.Disturbed = s.disturbed()
	s.recorder.OnOutage = s.reportOutage
	s.recorder.Start()
	s.clients.begin(t.Context())
	s.disturbers.begin(t.Context())

	s.cluster = Start(t, s.config)
	defer s.closeAndCheckBudgets()
	defer s.clients.stop()
	defer s.disturbers.stop()
	s.startFeatures()

	rates := s.measureRates()
	s.playFaults()
	s.awaitRecovery()
	s.awaitRates(rates)
	s.report(s.recorder.CheckErrors())
	s.clients.stop()
	s.elapsed = s.recorder.Elapsed()

	s.runChecks(cleanupPhase)
	s.checkNoLeases()
	s.runChecks(readPhase)
	s.checkCluster()
	if !t.Failed() {
		s.runChecks(disasterPhase)
		s.reportMiss(s.checkWorkloadsRan())
	}
}

func (s *swarm) startFeatures() {
	c := s.cluster
	s.migrate()
	c.WaitReady(recoverTimeout, slices.Sorted(maps.Keys(c.nodes))...)
	if s.has("auth") {
		c.Token = c.enableAuthentication(s.deadline(recoverTimeout))
	}
	s.admin = c.Connect(adminHost, client.Config{})

	s.shared.init(s)
	s.clients.run(s.monitorReplicas)
	for _, name := range s.features {
		if start := features[name].start; start != nil {
			start(s)
		}
	}
	close(s.started)
}

func (s *swarm) playFaults() {
	end := time.Now().Add(s.faultTime)
	for _, work := range s.disturbances {
		s.disturbers.run(work)
	}

	target := s.shared.registers.BurstOnFaults(s.wrongClocks.Track(faultTarget{s}))
	if s.drill != nil {
		s.playDrill(target)
	}

	var err error
	s.scheduleStart = s.recorder.Elapsed()
	s.faultCounts, err = schedule.Play(s.t.Context(), s.schedule, target)
	s.report(err)
	time.Sleep(time.Until(end))
	s.disturbers.stop()
}

// retryFor returns nil as soon as a check passes, or else its last error.
func retryFor(limit time.Duration, check func() error) error {
	for end := time.Now().Add(limit); ; time.Sleep(time.Second) {
		if err := check(); err == nil || !time.Now().Before(end) {
			return err
		}
	}
}

func (s *swarm) runChecks(p phase) {
	for _, check := range s.finalChecks[p] {
		s.report(check(s.deadline(moveTimeout)))
	}
}

// checkCluster checks that the cluster has healed, that its replicas are equal, and that nothing is left behind.
func (s *swarm) checkCluster() {
	c := s.cluster
	s.report(c.ensureOperator().RemoveDead(s.deadline(moveTimeout)))
	s.report(c.awaitMembers(s.deadline(moveTimeout), s.admin, c.Names()))
	s.report(check.Replicas(s.deadline(recoverTimeout), s.admin))
	s.report(check.AwaitNoTxns(s.deadline(recoverTimeout), s.admin))
	s.report(retryFor(releaseTimeout, func() error { return errors.Join(s.checkAllSlotsOwned(), s.checkNoReservations()) }))
	s.checkNoHolds()
}
