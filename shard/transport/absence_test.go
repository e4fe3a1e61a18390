package transport

import (
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	dto "github.com/prometheus/client_model/go"
)

// maxCatchUpTime is how long a returning node may lack entries that the others have.
const maxCatchUpTime = time.Second

// TestReturningFollower: a node gets the entries that it lacks as soon as it returns, however
// long it was away. From then on, the leader also knows that the node has them.
func TestReturningFollower(t *testing.T) {
	for _, away := range []time.Duration{time.Second, 15 * time.Second, time.Hour} {
		t.Run(away.String(), func(t *testing.T) {
			inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
				ld := c.leader(1)
				term := ld.groups[1].raft.Load().CurrentTerm()
				cut := c.others(ld.name)[0]
				follows := func() bool { _, ok := ld.groups[1].peers.Acknowledged(cut, term); return ok }
				eventually(t, "following", follows)
				if _, ok := ld.groups[1].peers.Acknowledged(ld.name, term); ok {
					t.Error("the leader follows itself")
				}
				ld.transport.mu.Lock()
				if ld.transport.peers[ld.name] != nil {
					t.Error("the leader is a peer of its own")
				}
				ld.transport.mu.Unlock()

				c.isolate(m, cut)
				time.Sleep(away)
				for i := range 1000 {
					if err := c.apply(ld, 1, fmt.Append(nil, i)); err != nil {
						t.Fatal(err)
					}
				}
				if away > idleTimeout && follows() {
					t.Error("a node that is away is said to follow")
				}

				m.Heal()
				back := time.Now()
				eventually(t, "catching up", func() bool { return c.nodes[cut].groups[1].fsm.len() == 1000 && follows() })
				if took := time.Since(back); took > maxCatchUpTime {
					t.Errorf("it took %s", took)
				}
			})
		})
	}
}

// TestReplicaOpensLate: a node that can be reached before its replica is open gets the missing
// entries as soon as the replica opens. Until then, the leader only tries now and then.
func TestReplicaOpensLate(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		late := c.nodes[c.others(ld.name)[0]]
		late.stop(t)
		if err := c.apply(ld, 1, []byte("meanwhile")); err != nil {
			t.Fatal(err)
		}

		c.start(late.name, 0)
		late = c.nodes[late.name]
		time.Sleep(time.Minute)
		var received dto.Metric
		if err := late.transport.cfg.Metrics.class(appendClass(1)).receivedFrames.Write(&received); err != nil {
			t.Fatal(err)
		}
		if requests, limit := received.Counter.GetValue(), 2*float64(time.Minute/retryPauseMax); requests > limit {
			t.Errorf("it was queried %v times in a minute, want %v at most", requests, limit)
		}

		late.groups[1] = c.replica(late, 1)
		opened := time.Now()
		eventually(t, "catching up", func() bool { return late.groups[1].fsm.len() == 1 })
		if took := time.Since(opened); took > maxCatchUpTime {
			t.Errorf("it took %s", took)
		}
	})
}

// TestWaitForFollowerEnds: an append that waits for a node that is away ends when the leadership
// ends, when the node leaves the group, and when the replica is closed.
func TestWaitForFollowerEnds(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		r := ld.groups[1]
		term := r.raft.Load().CurrentTerm()
		cut := c.others(ld.name)[0]
		c.isolate(m, cut)
		time.Sleep(time.Minute)

		wait := func() chan error {
			done := make(chan error, 1)
			go func() {
				req := &raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: 3}, Term: term, PrevLogEntry: 1, PrevLogTerm: 1}
				done <- r.peers.AppendEntries(raft.ServerID(cut), "", req, new(raft.AppendEntriesResponse))
			}()
			time.Sleep(time.Minute)
			if len(done) > 0 {
				t.Fatalf("it does not wait: %v", <-done)
			}
			return done
		}

		waiting := wait()
		r.removedFollower.Store(cut)
		time.Sleep(dialTimeout + handshakeTimeout + 2*backoffMax)
		if len(waiting) == 0 {
			t.Error("waits on, though the follower has left the group")
		}

		r.removedFollower.Store("")
		waiting = wait()
		c.isolate(m, ld.name) // steps down
		time.Sleep(dialTimeout + handshakeTimeout + 2*backoffMax)
		select {
		case err := <-waiting:
			if err == nil {
				t.Error("sent to a node that is away")
			}
		default:
			t.Error("waits on, though the leadership is over")
		}

		m.Heal()
		ld = c.leader(1)
		r, term = ld.groups[1], ld.groups[1].raft.Load().CurrentTerm()
		cut = c.others(ld.name)[0]
		c.isolate(m, cut)
		time.Sleep(time.Minute)
		waiting = wait()
		if err := r.peers.Close(); err != nil {
			t.Fatal(err)
		}
		if err := <-waiting; err == nil {
			t.Error("sent by a group that is closed")
		}
	})
}
