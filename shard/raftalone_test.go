package shard

import (
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"
)

// BenchmarkRaftAlone measures hashicorp/raft without kvd, as a lower bound of kvd's cost: groups of three replicas in
// one process, logs in memory, messages over channels, and a state machine that does nothing. 256 clients put 200 bytes
// each to random groups. Like kvd's proposer, it collects the puts to a group while an entry is in flight.
func BenchmarkRaftAlone(b *testing.B) {
	for _, groups := range []int{4, 16, 64} {
		b.Run(fmt.Sprint("groups=", groups), func(b *testing.B) { benchmarkRaft(b, groups) })
	}
}

const aloneClients = 256

func benchmarkRaft(b *testing.B, groups int) {
	var entries atomic.Int64
	queues := make([]chan chan struct{}, groups)
	var proposers, clients sync.WaitGroup
	replicas := make([][]*raft.Raft, groups)
	for i := range replicas { // start all groups before waiting for a leader
		replicas[i] = startGroup(b)
	}

	for i, group := range replicas {
		leader := leaderOf(group)
		queues[i] = make(chan chan struct{}, aloneClients)
		proposers.Go(func() {
			for first := range queues[i] {
				batch := []chan struct{}{first}
				for len(queues[i]) > 0 {
					batch = append(batch, <-queues[i])
				}
				if err := leader.Apply(make([]byte, 200*len(batch)), 0).Error(); err != nil {
					b.Error(err)
				}
				entries.Add(1)
				for _, done := range batch {
					done <- struct{}{}
				}
			}
		})
	}

	var left atomic.Int64
	left.Store(int64(b.N))
	b.ResetTimer()
	began := cpuTime(b)
	for range aloneClients {
		clients.Go(func() {
			done := make(chan struct{}, 1)
			for left.Add(-1) >= 0 {
				queues[rand.IntN(groups)] <- done
				<-done
			}
		})
	}
	clients.Wait()
	b.StopTimer()

	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "puts/s")
	b.ReportMetric(float64(b.N)/float64(entries.Load()), "puts/entry")
	b.ReportMetric(float64((cpuTime(b)-began).Microseconds())/float64(entries.Load()), "us-cpu/entry")
	for _, q := range queues {
		close(q)
	}
	proposers.Wait()
}

func cpuTime(b *testing.B) time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// startGroup starts three replicas of a group, which run until the benchmark ends.
func startGroup(b *testing.B) (replicas []*raft.Raft) {
	var transports []*raft.InmemTransport
	var servers []raft.Server
	for i := range 3 {
		addr, t := raft.NewInmemTransport(raft.ServerAddress(fmt.Sprint("n", i)))
		transports = append(transports, t)
		servers = append(servers, raft.Server{ID: raft.ServerID(addr), Address: addr})
	}

	for i, t := range transports {
		for _, other := range transports {
			t.Connect(other.LocalAddr(), other)
		}
		cfg := raft.DefaultConfig()
		cfg.LocalID = servers[i].ID
		cfg.LogOutput = io.Discard
		cfg.MaxAppendEntries = 64
		cfg.SnapshotThreshold = 1 << 40
		store := raft.NewInmemStore()
		if err := raft.BootstrapCluster(cfg, store, store, raft.NewInmemSnapshotStore(), t, raft.Configuration{Servers: servers}); err != nil {
			b.Fatal(err)
		}

		r, err := raft.NewRaft(cfg, noopFSM{}, store, store, raft.NewInmemSnapshotStore(), t)
		if err != nil {
			b.Fatal(err)
		}
		replicas = append(replicas, r)
		b.Cleanup(func() {
			if err := r.Shutdown().Error(); err != nil {
				b.Error(err)
			}
		})
	}
	return replicas
}

// leaderOf waits until one of the replicas leads, and returns it.
func leaderOf(replicas []*raft.Raft) *raft.Raft {
	for {
		for _, r := range replicas {
			if r.State() == raft.Leader && r.Barrier(time.Second).Error() == nil {
				return r
			}
		}
		time.Sleep(time.Millisecond)
	}
}

// noopFSM is a state machine without a state.
type noopFSM struct{}

func (noopFSM) Apply(*raft.Log) any                 { return nil }
func (noopFSM) Snapshot() (raft.FSMSnapshot, error) { return nil, raft.ErrNothingNewToSnapshot }
func (noopFSM) Restore(r io.ReadCloser) error       { return r.Close() }
