package shard

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/latency"
	"github.com/kvd-io/kvd/shard/transport"
)

const (
	// longWriteInterval is how often a node checks whether a write that is already long has stalled.
	longWriteInterval = 50 * time.Millisecond
	// electionRequestInterval is the shortest time between two requests to stand for election in the same shard.
	electionRequestInterval = time.Second
)

// slowDisk watches the node's log writes. It samples the delays by which slowNode chooses leaders, adapts the election timeouts
// to the disks, and reports a slow disk. If a single write stalls, a transfer would have to wait for it, so electSuccessor has a
// follower campaign.
type slowDisk struct {
	node         string
	declineLead  *declineReasons
	replicas     *replicas
	delays       *delays
	writeLatency *latency.Window // latency of this node's log writes
	transport    *transport.Transport
	queryLogEnd  func(ctx context.Context, node string, shard uint32) (term, last uint64, err error)
	logger       *slog.Logger

	problem atomic.Pointer[string] // see Node.SlowDiskProblem

	electing sync.Map // shards for which electSuccessor runs
}

func newSlowDisk(n *Node) *slowDisk {
	s := &slowDisk{
		node:         n.cfg.Node,
		declineLead:  &n.declineLead,
		replicas:     &n.replicas,
		delays:       n.delays,
		writeLatency: n.writeLatency,
		transport:    n.transport,
		queryLogEnd:  n.queryLogEnd,
		logger:       n.logger,
	}

	n.cfg.Registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_disk_slow",
		Help: "1 while the node's log writes are slow.",
	}, func() float64 {
		if s.problem.Load() == nil {
			return 0
		}
		return 1
	}))

	n.cfg.Registry.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "kvd_cpu_wait_seconds_total",
		Help: "Lower bound of the time that the node was ready to run but waited for a CPU, measured by how late its timers are.",
	}, func() float64 { return s.writeLatency.CPUWait.Total().Seconds() }))
	return s
}

// run monitors the disk until ctx is done.
func (s *slowDisk) run(ctx context.Context) {
	var elections sync.WaitGroup
	defer elections.Wait()

	tick := time.NewTicker(latency.SampleInterval)
	defer tick.Stop()
	var checkStall <-chan time.Time // nil while no write is long

	for {
		select {
		case <-ctx.Done():
			return
		case due := <-checkStall:
			s.writeLatency.CPUWait.Observe(due)
			for _, r := range s.replicas.all() {
				if !r.Group().Leading() || !r.Group().MustStepDown() {
					continue
				}
				if _, running := s.electing.LoadOrStore(r.ID(), true); !running {
					elections.Go(func() { s.electSuccessor(ctx, r) })
				}
			}
		case due := <-tick.C:
			s.writeLatency.CPUWait.Observe(due)
			s.measure(time.Since(due))
		}

		// A write stalls only after several ticks, so one of them sees it in time.
		checkStall = nil
		if slices.ContainsFunc(s.replicas.all(), hasLongWrite) {
			checkStall = time.After(longWriteInterval)
		}
	}
}

func hasLongWrite(r *Replica) bool {
	return r.Log().WriteElapsed() > longWriteInterval || r.Log().Stalled()
}

// measure records the current delays, and acts on the latency of the disks. cpuWait is how late it was called.
func (s *slowDisk) measure(cpuWait time.Duration) {
	var running, onDisk time.Duration
	for _, r := range s.replicas.all() {
		running = max(running, r.Log().WriteElapsed())
		onDisk = max(onDisk, r.Log().DiskElapsed())
	}
	s.delays.sample(cpuWait, s.writeLatency.Sample(onDisk))

	local := s.writeLatency.Summary(onDisk)
	local.Longest = max(local.Longest, running)
	s.adjustElectionTimeouts(local)
	s.report(local)
}

// adjustElectionTimeouts gives each election the time that the disks of its voters need.
func (s *slowDisk) adjustElectionTimeouts(local latency.Summary) {
	longest := map[string]time.Duration{s.node: local.Longest}
	for _, r := range s.replicas.all() {
		for _, node := range r.Group().VoterNodes() {
			if _, known := longest[node]; !known {
				longest[node] = s.transport.WriteLatency(node).Longest
			}
		}
		r.Group().AdjustElectionTimeout(func(node string) time.Duration { return longest[node] })
	}
}

// report publishes whether the disk is slow. While it is, the node takes no shard from a working leader, even from one that is
// just as slow: its election would stop the writes for several syncs.
func (s *slowDisk) report(local latency.Summary) {
	s.declineLead.set(declineDiskSlow, local.IsSlow())
	if !local.IsSlow() {
		s.problem.Store(nil)
		return
	}

	average := local.SlowTime / time.Duration(local.SlowWrites)
	problem := fmt.Sprintf("the disk is slow: %d of the last %d log writes took %v on average",
		local.SlowWrites, local.Writes, average.Round(time.Millisecond))
	if previous := s.problem.Swap(&problem); previous == nil {
		s.logger.Warn("the disk is slow", "writes", local.Writes, "slow", local.SlowWrites, "slow_time", local.SlowTime, "longest", local.Longest)
	}
}

// electSuccessor makes another node stand for election while the disk of this one is stalled: the node with the
// longest log among those that have fast disks and have applied it. A transfer would begin only after the write. Without
// electSuccessor, the followers would first have to miss the heartbeats, which costs half a second.
func (s *slowDisk) electSuccessor(ctx context.Context, r *Replica) {
	defer s.electing.Delete(r.ID())

	var successor string
	var longest uint64
	followers, _ := r.Group().FastFollowers()
	for _, node := range followers {
		_, last, err := s.queryLogEnd(ctx, node, r.ID()) // fails if that node declines leadership
		if err == nil && last > longest && r.Group().HasApplied(ctx, node) {
			successor = node
			longest = last
		}
	}
	if successor == "" {
		return
	}

	// The queries may have been slow. If the write has completed, the leader can stay. If the follower has a higher term,
	// there is an election already, and a new leader would step down.
	term, _, err := s.queryLogEnd(ctx, successor, r.ID())
	_, localTerm := r.Leader()
	electionStarted := term > localTerm
	if err != nil || electionStarted || !r.Group().MustStepDown() {
		return
	}

	err = r.Group().RequestCampaign(successor)
	s.logger.Info("a log write is stalled; asked another node to start an election",
		"shard", r.ID(), "peer", successor, "error", err)
	_ = notify.Pause(ctx, electionRequestInterval) // the election may fail; back off before the next request
}

// SlowDiskProblem describes the problem while the node's disk is slow. Otherwise it returns "".
func (n *Node) SlowDiskProblem() string {
	if problem := n.slowDisk.problem.Load(); problem != nil {
		return *problem
	}
	return ""
}
