package transport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// stub is a replica without a Raft object. The test sets its term and role, and it responds to Raft requests.
type stub struct {
	peers          *Replica
	term           atomic.Uint64
	follower       atomic.Bool
	fastHeartbeats atomic.Int64 // heartbeats on Raft's fast path
	slowRequests   atomic.Int64 // requests that came to Raft's main loop
}

// newStubs opens a transport with one stub of shard 1 for each node.
func newStubs(t *testing.T, c *cluster, names ...string) map[string]*stub {
	t.Helper()
	stubs := make(map[string]*stub)
	for _, name := range names {
		s := &stub{}
		s.term.Store(5)
		s.follower.Store(true)
		tr := c.open(name, nil, nil)
		var err error
		s.peers, err = tr.AddReplica(ReplicaConfig{ShardID: 1, TermAndRole: func() (uint64, bool) { return s.term.Load(), s.follower.Load() }})
		if err != nil {
			t.Fatal(err)
		}
		s.peers.SetHeartbeatHandler(func(rpc raft.RPC) {
			s.fastHeartbeats.Add(1)
			s.respond(rpc)
		})

		ctx, cancel := context.WithCancel(context.Background())
		var wg sync.WaitGroup
		wg.Go(func() {
			for {
				select {
				case rpc := <-s.peers.Consumer():
					s.slowRequests.Add(1)
					s.respond(rpc)
				case <-ctx.Done():
					return
				}
			}
		})

		t.Cleanup(func() {
			if err := tr.Close(); err != nil {
				t.Error(err)
			}
			cancel()
			wg.Wait()
		})
		stubs[name] = s
	}
	return stubs
}

// respond responds to an append as Raft would.
func (s *stub) respond(rpc raft.RPC) {
	a, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		rpc.Respond(nil, errors.New("unexpected request"))
		return
	}
	if a.Term >= s.term.Load() {
		s.term.Store(a.Term)
		s.follower.Store(true)
	}
	rpc.Respond(&raft.AppendEntriesResponse{Term: s.term.Load(), Success: a.Term == s.term.Load()}, nil)
}

// stubCluster is a cluster whose nodes are made by newStubs.
func stubCluster(t *testing.T, nw network, names ...string) *cluster {
	return &cluster{t: t, net: nw, names: names, nodes: make(map[string]*node), addrs: make(map[string]string)}
}

func withStubs(t *testing.T, f func(t *testing.T, m memoryNetwork, s map[string]*stub), names ...string) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		m.SetDefaultLatency(time.Millisecond)
		s := newStubs(t, stubCluster(t, m, names...), names...)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for _, n := range names[1:] { // connect
			eventually(t, "connection", func() bool { return s[names[0]].peers.Confirm(ctx, 5, []string{names[0], n}) == nil })
		}
		f(t, m, s)
	})
}

// TestConfirmIgnoresEarlierMessages: a response to a heartbeat from before the read proves nothing about the time after
// it, even if the response arrives later. Raft's VerifyLeader would count it.
func TestConfirmIgnoresEarlierMessages(t *testing.T) {
	withStubs(t, func(t *testing.T, m memoryNetwork, s map[string]*stub) {
		ld := s["n1"].peers
		var wg sync.WaitGroup
		m.SetLatency("n2", "n1", 50*time.Millisecond)
		m.SetLatency("n3", "n1", 50*time.Millisecond)
		for _, n := range []string{"n2", "n3"} {
			wg.Go(func() {
				var resp raft.AppendEntriesResponse
				req := raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}, Term: 5}
				if err := ld.AppendEntries(raft.ServerID(n), "", &req, &resp); err != nil || !resp.Success {
					t.Errorf("heartbeat: %v %v", resp, err)
				}
			})
		}

		time.Sleep(heartbeatDelay + 20*time.Millisecond) // the heartbeats have arrived; their responses are in flight
		m.Block("n1", "n2")
		m.Block("n1", "n3")
		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		if err := ld.Confirm(ctx, 5, []string{"n1", "n2", "n3"}); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("confirmed by messages from before the call: %v", err)
		}
		wg.Wait()
	}, "n1", "n2", "n3")
}

// TestConfirmIgnoresNonVoters: a leader that reaches only a node without a vote has no quorum.
// Raft's VerifyLeader would accept that as a quorum.
func TestConfirmIgnoresNonVoters(t *testing.T) {
	withStubs(t, func(t *testing.T, m memoryNetwork, s map[string]*stub) {
		m.Partition([]string{"n1"}, []string{"n2", "n3"})
		ld := s["n1"].peers
		stop := make(chan struct{})
		var wg sync.WaitGroup
		wg.Go(func() { // the non-voter acknowledges all the time
			for {
				var resp raft.AppendEntriesResponse
				req := raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}, Term: 5}
				if err := ld.AppendEntries("n4", "", &req, &resp); err != nil {
					t.Errorf("heartbeat to the non-voter: %v", err)
				}
				select {
				case <-stop:
					return
				case <-time.After(10 * time.Millisecond):
				}
			}
		})

		if err := ld.Confirm(t.Context(), 5, []string{"n1", "n2", "n3"}); !errors.Is(err, ErrNoQuorum) {
			t.Fatalf("confirmed without the voters: %v", err)
		}
		if err := ld.Confirm(t.Context(), 5, []string{"n1", "n2", "n3", "n4"}); !errors.Is(err, ErrNoQuorum) {
			t.Fatalf("confirmed by two of four voters: %v", err)
		}
		close(stop)
		wg.Wait()
	}, "n1", "n2", "n3", "n4")
}

// TestConfirmByTheQuickest: a quorum check queries the fastest voter first. When another one becomes the fastest, later
// checks find it.
func TestConfirmByTheQuickest(t *testing.T) {
	withStubs(t, func(t *testing.T, m memoryNetwork, s map[string]*stub) {
		for _, quick := range []string{"n2", "n3", "n2"} {
			for _, n := range []string{"n2", "n3"} {
				took := queryAllAfter / 4
				if n == quick {
					took = queryAllAfter / 10
				}
				m.SetLatency("n1", n, took)
				m.SetLatency(n, "n1", took)
			}

			time.Sleep(queryAllInterval)
			var took time.Duration
			for range 2 {
				start := time.Now()
				if err := s["n1"].peers.Confirm(t.Context(), 5, []string{"n1", "n2", "n3"}); err != nil {
					t.Fatal(err)
				}
				took = time.Since(start)
			}
			if took > queryAllAfter/4 {
				t.Errorf("%s would have responded sooner than after %v", quick, took)
			}
		}
	}, "n1", "n2", "n3")
}

func TestConfirmQuorum(t *testing.T) {
	withStubs(t, func(t *testing.T, m memoryNetwork, s map[string]*stub) {
		ld := s["n1"].peers
		voters := []string{"n1", "n2", "n3"}
		if err := ld.Confirm(t.Context(), 5, voters); err != nil {
			t.Fatal(err)
		}

		// An unreachable voter only delays the check, even if it is queried first.
		m.Partition([]string{"n1"}, (*ld.quickVoters.Load())[:1])
		start := time.Now()
		if err := ld.Confirm(t.Context(), 5, voters); err != nil || time.Since(start) <= queryAllAfter {
			t.Fatalf("with one of two others: %v after %s", err, time.Since(start))
		}

		// The next check first queries the voter that responded.
		start = time.Now()
		if err := ld.Confirm(t.Context(), 5, voters); err != nil || time.Since(start) > queryAllAfter {
			t.Fatalf("again: %v after %s", err, time.Since(start))
		}

		m.Heal()
		m.Partition([]string{"n1"}, []string{"n2"})
		// A leader without a vote needs responses from both voters.
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if err := ld.Confirm(ctx, 5, []string{"n2", "n3"}); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("one of two: %v", err)
		}
		if err := ld.Confirm(t.Context(), 5, []string{"n1"}); err != nil {
			t.Fatalf("the only voter: %v", err)
		}
		m.Heal()

		// A voter in a higher term deposes the leader. A node without the replica counts as a rejection.
		s["n3"].term.Store(6)
		var higher *HigherTermError
		m.Partition([]string{"n1"}, []string{"n2"})
		if err := ld.Confirm(t.Context(), 5, voters); !errors.As(err, &higher) || higher.Term != 6 || higher.ID != "n3" {
			t.Fatalf("with a voter in term 6: %v", err)
		}
		m.Heal()

		if err := s["n3"].peers.Close(); err != nil {
			t.Fatal(err)
		}
		m.Partition([]string{"n1"}, []string{"n2"})
		if err := ld.Confirm(t.Context(), 5, voters); !errors.Is(err, ErrNoQuorum) || !errors.Is(err, ErrUnknownReplica) {
			t.Fatalf("with a closed group: %v", err)
		}

		if err := ld.Close(); err != nil {
			t.Fatal(err)
		}
		if err := ld.Confirm(t.Context(), 5, voters); !errors.Is(err, ErrReplicaClosed) {
			t.Fatalf("after Close: %v", err)
		}
	}, "n1", "n2", "n3")
}

// TestHeartbeatPaths: only a follower in the same term handles a heartbeat on Raft's fast path.
// A heartbeat that would change the term goes through Raft's main goroutine.
func TestHeartbeatPaths(t *testing.T) {
	withStubs(t, func(t *testing.T, m memoryNetwork, s map[string]*stub) {
		n2 := s["n2"]
		beat := func(term uint64) raft.AppendEntriesResponse {
			var resp raft.AppendEntriesResponse
			req := raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}, Term: term}
			if err := s["n1"].peers.AppendEntries("n2", "", &req, &resp); err != nil {
				t.Fatal(err)
			}
			return resp
		}

		expect := func(name string, resp raft.AppendEntriesResponse, success bool, term uint64, fast, slow int64) {
			t.Helper()
			if resp.Success != success || resp.Term != term || n2.fastHeartbeats.Load() != fast || n2.slowRequests.Load() != slow {
				t.Fatalf("%s: %+v, fast %d, slow %d", name, resp, n2.fastHeartbeats.Load(), n2.slowRequests.Load())
			}
		}
		if err := (TermStore{raft.NewInmemStore(), n2.peers}).SetUint64([]byte(keyCurrentTerm), 5); err != nil {
			t.Fatal(err)
		}

		expect("same term", beat(5), true, 5, 1, 0)
		expect("lower term", beat(4), false, 5, 1, 0)
		expect("higher term", beat(7), true, 7, 1, 1)
		n2.follower.Store(false)
		expect("candidate", beat(7), true, 7, 1, 2)

		// A quorum check, too, makes a replica in a lower term follow the leader.
		if err := s["n1"].peers.Confirm(t.Context(), 8, []string{"n1", "n2"}); err != nil {
			t.Fatal(err)
		}
		if n2.slowRequests.Load() != 3 || n2.term.Load() != 8 {
			t.Fatal("a check of a higher term did not reach Raft")
		}
	}, "n1", "n2")
}

// TestUnhealthyGroup: a replica whose disk stalls sends no heartbeats and proves no leadership.
// The node's other replicas do both.
func TestUnhealthyGroup(t *testing.T) {
	inVirtualTime(t, 3, 2, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		c.leader(2)
		r := ld.groups[1]
		r.healthy.Store(false)
		if err := r.peers.Confirm(t.Context(), r.raft.Load().CurrentTerm(), c.names); !errors.Is(err, ErrUnhealthy) {
			t.Fatalf("confirm: %v", err)
		}
		if next := c.leader(1, ld.name); next == ld {
			t.Fatal("no new leader")
		}
		if r2 := ld.groups[2]; r2.raft.Load().State() == raft.Leader {
			if err := r2.peers.Confirm(t.Context(), r2.raft.Load().CurrentTerm(), c.names); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// TestQuorumChecksShareMessages: quorum checks that begin together share messages, whether they are of
// one shard or of many.
func TestQuorumChecksShareMessages(t *testing.T) {
	inVirtualTime(t, 3, 16, func(t *testing.T, m memoryNetwork, c *cluster) {
		for id := range uint32(16) {
			c.leader(id + 1)
		}
		before := map[string]trafficCounts{}
		for _, nd := range c.nodes {
			before[nd.name] = gatherTraffic(t, nd.transport)
		}

		var wg sync.WaitGroup
		checks := 0
		for id := range uint32(16) {
			ld := c.leader(id + 1)
			r := ld.groups[id+1]
			for range 64 {
				checks++
				wg.Go(func() {
					if err := r.peers.Confirm(t.Context(), r.raft.Load().CurrentTerm(), c.names); err != nil {
						t.Error(err)
					}
				})
			}
		}
		wg.Wait()

		frames := 0.0
		for _, nd := range c.nodes {
			frames += gatherTraffic(t, nd.transport).frames - before[nd.name].frames
		}
		t.Logf("%d checks in %.0f messages", checks, frames)
		if frames > 300 {
			t.Errorf("%d checks took %.0f messages", checks, frames)
		}
	})
}

func TestElectReplicateConfirm(t *testing.T) {
	inVirtualTime(t, 3, 2, func(t *testing.T, _ memoryNetwork, c *cluster) {
		for _, id := range []uint32{1, 2} {
			ld := c.leader(id)
			for i := range 100 {
				if err := c.apply(ld, id, fmt.Appendf(nil, "entry %d", i)); err != nil {
					t.Fatal(err)
				}
			}
			for _, nd := range c.nodes {
				r := nd.groups[id]
				eventually(t, "replication", func() bool { return r.fsm.len() == 100 })
			}

			r := ld.groups[id]
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			if err := r.peers.Confirm(ctx, r.raft.Load().CurrentTerm(), c.names); err != nil {
				t.Fatal(err)
			}
			cancel()
		}
	})
}
