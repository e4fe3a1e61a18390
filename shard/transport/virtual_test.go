package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// inVirtualTime runs a test on a cluster in memory, in virtual time. It fails if a goroutine is
// left at the end.
func inVirtualTime(t *testing.T, nodes, groups int, f func(t *testing.T, m memoryNetwork, c *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		m.SetDefaultLatency(time.Millisecond)
		f(t, m, newCluster(t, m, nodes, groups, nil))
	})
}

// TestPreVote: a node that rejoins after a partition does not raise the term.
func TestPreVote(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		term := ld.groups[1].raft.Load().CurrentTerm()
		isolated := c.others(ld.name)[0]

		c.isolate(m, isolated)
		time.Sleep(time.Minute)
		if got := c.nodes[isolated].groups[1].raft.Load().CurrentTerm(); got != term {
			t.Fatalf("the node that is partitioned went from term %d to %d", term, got)
		}
		if err := c.apply(ld, 1, []byte("meanwhile")); err != nil {
			t.Fatal(err)
		}

		m.Heal()
		eventually(t, "catching up", func() bool { return c.nodes[isolated].groups[1].fsm.len() == 1 })
		time.Sleep(10 * time.Second)
		if got := ld.groups[1].raft.Load(); got.CurrentTerm() != term || got.State() != raft.Leader {
			t.Fatalf("the leader of term %d is %v in term %d", term, got.State(), got.CurrentTerm())
		}
	})
}

// TestOneWayPartitions: a leader that receives nothing steps down. One that cannot send is
// replaced. Afterwards all nodes agree again.
func TestOneWayPartitions(t *testing.T) {
	for _, deaf := range []bool{true, false} {
		t.Run(fmt.Sprintf("deaf=%v", deaf), func(t *testing.T) {
			inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
				old := c.leader(1)
				for _, o := range c.others(old.name) {
					if deaf {
						m.Block(o, old.name)
					} else {
						m.Block(old.name, o)
					}
				}

				ld := c.leader(1, old.name)
				if err := c.apply(ld, 1, []byte("by the new leader")); err != nil {
					t.Fatal(err)
				}
				eventually(t, "the old leader stepping down", func() bool {
					return old.groups[1].raft.Load().State() != raft.Leader
				})

				m.Heal()
				for _, nd := range c.nodes {
					eventually(t, "healing", func() bool { return nd.groups[1].fsm.len() == 1 })
				}
			})
		})
	}
}

// TestManyPartitions: after partitions of all kinds, every acknowledged entry is on every node.
func TestManyPartitions(t *testing.T) {
	duration := 20 * time.Minute
	if testing.Short() {
		duration = 2 * time.Minute
	}
	inVirtualTime(t, 3, 2, func(t *testing.T, m memoryNetwork, c *cluster) {
		rng := seeded.Rand(t)
		acked := map[uint32]int{}
		end := time.Now().Add(duration)
		for i := 0; time.Now().Before(end); i++ {
			a, b := c.names[rng.IntN(3)], c.names[rng.IntN(3)]
			switch rng.IntN(5) {
			case 0:
				c.isolate(m, a)
			case 1:
				m.Block(a, b)
			case 2:
				m.ResetConns(a, b)
			case 3:
				m.SetLatency(a, b, time.Duration(rng.IntN(100))*time.Millisecond)
			}

			for range 20 {
				for id := uint32(1); id <= 2; id++ {
					for _, nd := range c.nodes {
						if r := nd.groups[id].raft.Load(); r.State() == raft.Leader {
							if r.Apply(fmt.Appendf(nil, "%d", i), time.Second).Error() == nil {
								acked[id]++
							}
						}
					}
				}
				time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
			}

			m.Heal()
			m.SetDefaultLatency(time.Millisecond)
			time.Sleep(time.Duration(rng.IntN(5000)) * time.Millisecond)
		}

		for id := uint32(1); id <= 2; id++ {
			c.leader(id)
			if acked[id] == 0 {
				t.Errorf("group %d: nothing was written", id)
			}
			t.Logf("group %d: %d entries acknowledged", id, acked[id])
			eventually(t, "all replicas alike", func() bool {
				n := c.nodes["n1"].groups[id].fsm.len()
				return n >= acked[id] && c.nodes["n2"].groups[id].fsm.len() == n && c.nodes["n3"].groups[id].fsm.len() == n
			})
		}
	})
}

// TestPeerDownFailsFast: requests to a dead node fail immediately, and succeed again soon after it has returned.
func TestPeerDownFailsFast(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		gone := c.others(ld.name)[0]
		m.Crash(gone)
		c.nodes[gone].stop(t)
		delete(c.nodes, gone)
		time.Sleep(2 * time.Second)

		began := time.Now()
		_, err := ld.transport.Call(t.Context(), gone, 1, nil)
		var down *PeerDownError
		if !errors.As(err, &down) || down.Node != gone {
			t.Fatalf("call to a dead node: %v", err)
		}
		if d := time.Since(began); d > 10*time.Millisecond {
			t.Fatalf("it took %v to fail", d)
		}

		back := c.open(gone, nil, nil)
		defer back.Close()
		back.Handle(1, func(context.Context, string, []byte) ([]byte, error) { return []byte("here"), nil })
		began = time.Now()
		eventually(t, "reconnect", func() bool {
			resp, err := ld.transport.Call(t.Context(), gone, 1, nil)
			return err == nil && string(resp) == "here"
		})
		if d := time.Since(began); d > 2*backoffMax {
			t.Fatalf("it took %v to reconnect", d)
		}
	})
}

// TestHandleCalls: a method's handler may be added, replaced and removed while the node is
// called, by others and by itself.
func TestHandleCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		a, b := c.open("a", nil, nil), c.open("b", nil, nil)
		defer a.Close()
		defer b.Close()
		replyWith := func(text string) Handler {
			return func(_ context.Context, from string, _ []byte) ([]byte, error) {
				return []byte(text + " to " + from), nil
			}
		}

		for _, from := range []*Transport{a, b} {
			for _, step := range []struct {
				handler Handler
				want    string
			}{{nil, ""}, {replyWith("one"), "one to "}, {replyWith("two"), "two to "}, {nil, ""}} {
				b.Handle(7, step.handler)
				got, err := from.Call(t.Context(), "b", 7, nil)
				if step.handler == nil {
					if !errors.Is(err, ErrUnknownMethod) {
						t.Errorf("without a handler: %q, %v", got, err)
					}
				} else if err != nil || string(got) != step.want+from.cfg.Node {
					t.Errorf("%q, %v, want %q", got, err, step.want+from.cfg.Node)
				}
			}
		}
	})
}

// TestDeposedLeadersRecords: a deposed leader does not send entries of newer terms, and no
// follower accepts them. Otherwise a follower would have entries of terms that it has not
// stored, and would not start again after a crash.
func TestDeposedLeadersRecords(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, _ memoryNetwork, c *cluster) {
		ld := c.leader(1)
		g, other := ld.groups[1].peers, c.others(ld.name)[0]
		term := ld.groups[1].raft.Load().CurrentTerm()
		header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}
		appends := map[string]*raft.AppendEntriesRequest{
			"records":         {RPCHeader: header, Term: term, Entries: []*raft.Log{{Index: 100, Term: term}, {Index: 101, Term: term + 1}}},
			"a record before": {RPCHeader: header, Term: term, PrevLogEntry: 100, PrevLogTerm: term + 1},
		}

		for name, req := range appends {
			if err := g.AppendEntries(raft.ServerID(other), "", req, new(raft.AppendEntriesResponse)); !errors.Is(err, ErrDeposed) {
				t.Errorf("%s: sent: %v", name, err)
			}
			_, err := g.roundTrip(g.transport.peer(other).link(g.appendClass), appendTimeout, kindAppend, newAppendEncoder(1, 0, req))
			if err == nil || !strings.Contains(err.Error(), ErrDeposed.Error()) {
				t.Errorf("%s: taken: %v", name, err)
			}
		}

		snapshot := &raft.InstallSnapshotRequest{RPCHeader: header, Term: term, LastLogIndex: 100, LastLogTerm: term + 1}
		if err := g.InstallSnapshot(raft.ServerID(other), "", snapshot, nil, nil); !errors.Is(err, ErrDeposed) {
			t.Errorf("snapshot: sent: %v", err)
		}
		_, err := g.sendSnapshot(g.remote(other), snapshot, strings.NewReader(""))
		if err == nil || !strings.Contains(err.Error(), ErrDeposed.Error()) {
			t.Errorf("snapshot: taken: %v", err)
		}
	})
}

// TestSnapshotWithoutSpace: a node without space for a snapshot rejects it before it receives any of it.
func TestSnapshotWithoutSpace(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, _ memoryNetwork, c *cluster) {
		ld := c.leader(1)
		other := c.nodes[c.others(ld.name)[0]]
		full := func(bytes int64) error { return fmt.Errorf("no space for %d bytes", bytes) }
		other.groups[1].checkSnapshotSpace.Store(&full)
		snapshot := &raft.InstallSnapshotRequest{
			RPCHeader:    raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax},
			Term:         ld.groups[1].raft.Load().CurrentTerm(),
			LastLogIndex: 100,
			LastLogTerm:  1,
			Size:         4,
		}
		_, err := ld.groups[1].peers.sendSnapshot(ld.groups[1].peers.remote(other.name), snapshot, strings.NewReader("data"))
		if err == nil || !strings.Contains(err.Error(), "no space for 4 bytes") {
			t.Errorf("snapshot without space: %v", err)
		}
	})
}

// TestSpaceForSomeEntries: a follower takes the first entries of an append, and what is committed of them, if its disk
// has no space for the others. Its leader sends these again.
func TestSpaceForSomeEntries(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, _ memoryNetwork, c *cluster) {
		ld := c.leader(1)
		from, other := ld.groups[1], c.nodes[c.others(ld.name)[0]]
		to := other.groups[1]
		full := func(a *raft.AppendEntriesRequest) (int, error) {
			if i := slices.IndexFunc(a.Entries, func(e *raft.Log) bool { return string(e.Data) == "large" }); i >= 0 {
				return i, ErrNoSpace
			}
			return len(a.Entries), nil
		}

		to.checkEntrySpace.Store(&full)
		for _, data := range []string{"small", "large", "small"} {
			if err := from.raft.Load().Apply([]byte(data), time.Second).Error(); err != nil {
				t.Fatal(err)
			}
		}
		last := from.raft.Load().LastIndex()
		time.Sleep(5 * time.Second)
		if applied := to.raft.Load().AppliedIndex(); applied != last-2 || !from.peers.HasFullDisk(other.name) {
			t.Errorf("the follower has applied %d of %d, and its leader knows why: %v", applied, last, from.peers.HasFullDisk(other.name))
		}

		to.checkEntrySpace.Store(nil)
		time.Sleep(20 * time.Second) // Raft pauses before it tries again
		if applied := to.raft.Load().AppliedIndex(); applied != last || from.peers.HasFullDisk(other.name) {
			t.Errorf("with space again, the follower has applied %d of %d", applied, last)
		}
	})
}

// TestUnreachablePeer: when a link loses all data, requests end by their deadlines, and there is a
// new connection afterwards.
func TestUnreachablePeer(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		r := ld.groups[1]
		c.isolate(m, ld.name)

		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		term := r.raft.Load().CurrentTerm()
		if err := r.peers.Confirm(ctx, term, c.names); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("confirm with a deadline: %v", err)
		}

		began := time.Now()
		if err := r.peers.Confirm(t.Context(), term, c.names); !errors.Is(err, ErrNoQuorum) {
			t.Fatalf("confirm over a partition: %v", err)
		}
		if d := time.Since(began); d > heartbeatTimeout+quorumCheckDelay {
			t.Fatalf("it took %v to give up", d)
		}

		time.Sleep(idleTimeout + dialTimeout + time.Second)
		_, err := ld.transport.peer(c.others(ld.name)[0]).link(classFast).currentConn()
		if err == nil {
			t.Fatal("a dead connection is kept")
		}
	})
}

// TestIdleCost counts the messages of 64 idle shards.
func TestIdleCost(t *testing.T) {
	inVirtualTime(t, 3, 64, func(t *testing.T, m memoryNetwork, c *cluster) {
		for id := range uint32(64) {
			c.leader(id + 1)
		}
		time.Sleep(5 * time.Second)
		count := func() (frames, beats float64) {
			for _, nd := range c.nodes {
				m := gatherTraffic(t, nd.transport)
				frames += m.frames
				beats += m.beats
			}
			return frames, beats
		}

		f0, b0 := count()
		const seconds = 10
		time.Sleep(seconds * time.Second)
		f1, b1 := count()
		frames, beats := (f1-f0)/seconds, (b1-b0)/seconds
		t.Logf("64 idle groups on 3 nodes: %.0f messages/s for %.0f heartbeats/s (and raft's commit notices)", frames, beats)
		// Raft alone would send about 64 * 2 * 6.7 heartbeats, each with a response.
		if beats < 400 {
			t.Errorf("only %.0f heartbeats/s", beats)
		}
	})
}

// TestSnapshotInstall: a follower whose next entry has been cut from the log gets a snapshot of
// many windows over a slow link, and then the later entries.
func TestSnapshotInstall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		m.SetDefaultLatency(time.Millisecond)
		c := newCluster(t, m, 3, 1, func(cfg *raft.Config) {
			cfg.TrailingLogs = 1
			cfg.SnapshotThreshold = 1 << 40
		})

		ld := c.leader(1)
		isolated := c.others(ld.name)[0]
		c.isolate(m, isolated)
		for i := range 100 {
			if err := c.apply(ld, 1, bytes.Repeat([]byte{byte(i)}, 128<<10)); err != nil {
				t.Fatal(err)
			}
		}
		if err := ld.groups[1].raft.Load().Snapshot().Error(); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Minute)
		m.Heal()
		m.SetLatency(ld.name, isolated, 50*time.Millisecond)
		r := c.nodes[isolated].groups[1]
		eventually(t, "install", func() bool { return r.fsm.len() == 100 })
		if got := r.raft.Load().Stats()["last_snapshot_index"]; got == "0" {
			t.Fatal("no snapshot was installed")
		}

		if err := c.apply(ld, 1, []byte("after")); err != nil {
			t.Fatal(err)
		}
		eventually(t, "going on", func() bool { return r.fsm.len() == 101 })
		for i, e := range r.fsm.entries[:100] {
			if len(e) != 128<<10 || e[0] != byte(i) {
				t.Fatalf("entry %d is corrupt", i)
			}
		}
	})
}

// TestSlowPeer: a follower far away does not slow down the others, and gets all entries.
func TestSlowPeer(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		slow := c.others(ld.name)[0]
		m.SetLatency(ld.name, slow, 100*time.Millisecond)
		m.SetLatency(slow, ld.name, 100*time.Millisecond)
		time.Sleep(time.Second)

		began := time.Now()
		for i := range 500 {
			if err := c.apply(ld, 1, fmt.Appendf(nil, "%d", i)); err != nil {
				t.Fatal(err)
			}
		}
		if d := time.Since(began); d > 3*time.Second {
			t.Fatalf("500 entries took %v", d)
		}

		r := ld.groups[1]
		began = time.Now()
		for range 100 {
			if err := r.peers.Confirm(t.Context(), r.raft.Load().CurrentTerm(), c.names); err != nil {
				t.Fatal(err)
			}
		}
		if d := time.Since(began); d > time.Second {
			t.Fatalf("100 quorum checks took %v", d)
		}
		eventually(t, "the slow one following", func() bool { return c.nodes[slow].groups[1].fsm.len() == 500 })
	})
}

// slowNetwork has connections that send at a low rate.
type slowNetwork struct{ memoryNetwork }

func (n slowNetwork) Dial(node string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		nc, err := n.memoryNetwork.Dial(node)(ctx, addr)
		return slowConn{nc}, err
	}
}

type slowConn struct{ net.Conn }

func (c slowConn) Write(b []byte) (written int, err error) {
	const rate = 2 * minLinkRate
	for piece := range slices.Chunk(b, 64<<10) {
		time.Sleep(time.Duration(len(piece)) * time.Second / rate)
		n, err := c.Conn.Write(piece)
		written += n
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

// TestLargeEntryOverSlowLinks: the largest transaction reaches all nodes, even if that takes half a minute.
func TestLargeEntryOverSlowLinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, slowNetwork{memoryNetwork{memnet.New()}}, 3, 1, nil)
		c.leader(1).groups[1].raft.Load().Apply(make([]byte, 8<<20), time.Second)
		time.Sleep(2 * time.Minute)
		for name, nd := range c.nodes {
			if nd.groups[1].fsm.len() != 1 {
				t.Errorf("%s does not have the entry", name)
			}
		}
	})
}

// TestClocksAreExchanged: nodes learn each other's clocks and revisions, also while no shard has work.
func TestClocksAreExchanged(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		c.leader(1)
		for _, nd := range c.nodes {
			for _, o := range c.names {
				if o != nd.transport.cfg.Node {
					nd.transport.peer(o) // connects, although the two have no shard in common
				}
			}
		}

		c.nodes["n2"].clock.ObserveIssued(4711)
		time.Sleep(5 * time.Second)
		for _, nd := range c.nodes {
			nd.clock.mu.Lock()
			issued, readings := nd.clock.issued, nd.clock.readings
			if issued != 4711 {
				t.Errorf("%s knows of revision %d", nd.name, issued)
			}
			for _, o := range c.others(nd.name) {
				if readings[o] < 4 {
					t.Errorf("%s read the clock of %s %d times", nd.name, o, readings[o])
				}
			}
			nd.clock.mu.Unlock()

			for _, o := range c.others(nd.name) {
				if ago := time.Since(nd.transport.LastHeard(o)); ago > time.Second+idleTimeout/8 {
					t.Errorf("%s heard %s %v ago", nd.name, o, ago)
				}
			}
		}
	})
}
