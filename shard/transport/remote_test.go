package transport

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestRequestsReachNumberedReplica: requests reach the replica with the number in their id, and no other. Raft sees
// the sender's number.
func TestRequestsReachNumberedReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		open := func(node string, number uint64) *Replica {
			tr := c.open(node, nil, nil)
			t.Cleanup(func() { _ = tr.Close() })
			g, err := tr.AddReplica(ReplicaConfig{ShardID: 1, Number: number, TermAndRole: func() (uint64, bool) { return 5, true }})
			if err != nil {
				t.Fatal(err)
			}
			return g
		}
		a, b := open("a", 1<<32-1), open("b", 57)

		var from string // the sender of the last request
		take := func(rpc raft.RPC) {
			request := rpc.Command.(raft.WithRPCHeader)
			from = string(request.GetRPCHeader().ID)
			switch rpc.Command.(type) {
			case *raft.AppendEntriesRequest:
				rpc.Respond(&raft.AppendEntriesResponse{Term: 5, Success: true}, nil)
			case *raft.RequestVoteRequest:
				rpc.Respond(&raft.RequestVoteResponse{Term: 5, Granted: true}, nil)
			case *raft.RequestPreVoteRequest:
				rpc.Respond(&raft.RequestPreVoteResponse{Term: 5, Granted: true}, nil)
			case *raft.InstallSnapshotRequest:
				rpc.Respond(&raft.InstallSnapshotResponse{Term: 5, Success: true}, nil)
			default:
				rpc.Respond(&raft.TimeoutNowResponse{}, nil)
			}
		}
		b.SetHeartbeatHandler(take)
		go func() {
			for {
				select {
				case rpc := <-b.Consumer():
					take(rpc)
				case <-b.done:
					return
				}
			}
		}()

		header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}
		entries := []*raft.Log{{Index: 8, Term: 5, Data: []byte("x")}}
		requests := map[string]func(id raft.ServerID) error{
			"heartbeat": func(id raft.ServerID) error {
				return a.AppendEntries(id, "", &raft.AppendEntriesRequest{RPCHeader: header, Term: 5}, new(raft.AppendEntriesResponse))
			},
			"append": func(id raft.ServerID) error {
				return a.AppendEntries(id, "", &raft.AppendEntriesRequest{RPCHeader: header, Term: 5, PrevLogEntry: 7, PrevLogTerm: 5, Entries: entries},
					new(raft.AppendEntriesResponse))
			},
			"vote": func(id raft.ServerID) error {
				return a.RequestVote(id, "", &raft.RequestVoteRequest{RPCHeader: header, Term: 6}, new(raft.RequestVoteResponse))
			},
			"pre-vote": func(id raft.ServerID) error {
				return a.RequestPreVote(id, "", &raft.RequestPreVoteRequest{RPCHeader: header, Term: 6}, new(raft.RequestPreVoteResponse))
			},
			"timeout": func(id raft.ServerID) error {
				return a.TimeoutNow(id, "", &raft.TimeoutNowRequest{RPCHeader: header}, new(raft.TimeoutNowResponse))
			},
			"snapshot": func(id raft.ServerID) error {
				return a.InstallSnapshot(id, "", &raft.InstallSnapshotRequest{RPCHeader: header, Term: 5}, new(raft.InstallSnapshotResponse), strings.NewReader(""))
			},
			"quorum check": func(id raft.ServerID) error {
				from = a.id // Raft does not see it
				return a.Confirm(t.Context(), 5, []string{a.id, string(id)})
			},
		}

		eventually(t, "a connection", func() bool { return requests["heartbeat"]("b/57") == nil })
		for name, request := range requests {
			from = ""
			if err := request("b/57"); err != nil || from != "a/4294967295" {
				t.Errorf("%s: %v, from %q", name, err, from)
			}
			for _, other := range []raft.ServerID{"b", "b/58"} {
				if err := request(other); !errors.Is(err, ErrUnknownReplica) {
					t.Errorf("%s for %s: %v", name, other, err)
				}
			}
		}

		eventually(t, "an acknowledgement", func() bool {
			last, ok := a.Acknowledged("b/57", 5)
			return (ok && last == 8) || requests["append"]("b/57") != nil
		})
		if _, ok := a.Acknowledged("b", 5); ok {
			t.Error("an earlier replica has acknowledged what the present one has")
		}
		if a.LastLedAt(5, []string{a.id, "b/57"}).IsZero() || !a.LastLedAt(5, []string{a.id, "b"}).IsZero() {
			t.Error("a vote is proved by another replica of its node")
		}

		err := a.RequestVote("a", "", &raft.RequestVoteRequest{RPCHeader: header, Term: 6}, new(raft.RequestVoteResponse))
		if !errors.As(err, new(*PeerDownError)) {
			t.Errorf("an earlier replica of this node is asked for its vote: %v", err)
		}

		if n := testing.AllocsPerRun(100, func() {
			a.remote("b/57")
			b.requestHeader(b.transport.peer("a"), a.cfg.Number, raft.ProtocolVersionMax)
		}); n > 0 {
			t.Errorf("numbers cost %v allocations a message", n)
		}
	})
}

// TestDropStrangers: a node that has left the cluster is not dialed any more, and nothing waits for it. One
// that comes back under its name is a peer again.
func TestDropStrangers(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		gone := c.nodes[c.others(ld.name)[0]]
		dials := func() (n float64) {
			for _, result := range []string{"failed", "connected"} {
				var d dto.Metric
				if err := ld.transport.cfg.Metrics.connects.WithLabelValues(gone.name, result).Write(&d); err != nil {
					t.Fatal(err)
				}
				n += d.GetCounter().GetValue()
			}
			return n
		}

		c.isolate(m, gone.name)
		time.Sleep(10 * time.Second)
		ld.groups[1].removedFollower.Store(gone.name)
		if err := ld.groups[1].raft.Load().RemoveServer(raft.ServerID(gone.name), 0, 0).Error(); err != nil {
			t.Fatal(err)
		}
		c.removedNode.Store(gone.name)
		ld.transport.DropUnwantedPeers()
		time.Sleep(time.Minute)

		before := dials()
		time.Sleep(time.Minute)
		if n := dials() - before; n > 0 {
			t.Errorf("a node that has left was dialed %.0f times in a minute", n)
		}

		m.Heal()
		if _, err := ld.transport.Call(t.Context(), gone.name, 9, nil); !errors.As(err, new(*PeerDownError)) {
			t.Errorf("a node that has left is called: %v", err)
		}
		c.removedNode.Store("")
		if _, err := ld.transport.Call(t.Context(), gone.name, 9, nil); !errors.Is(err, ErrUnknownMethod) {
			t.Errorf("a node that is back: %v", err)
		}
	})
}

// TestOldSnapshot: a replica that has applied all of a snapshot confirms it, and its Raft does not get it.
func TestOldSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		open := func(node string) *Replica {
			tr := c.open(node, nil, nil)
			t.Cleanup(func() { _ = tr.Close() })
			r, err := tr.AddReplica(ReplicaConfig{
				ShardID:     1,
				TermAndRole: func() (uint64, bool) { return 5, true },
				HasEntry:    func(index, _ uint64) bool { return index <= 7 },
			})
			if err != nil {
				t.Fatal(err)
			}
			return r
		}
		a, b := open("a"), open("b")

		install := func(last uint64) error {
			var resp raft.InstallSnapshotResponse
			err := a.InstallSnapshot("b", "", &raft.InstallSnapshotRequest{
				RPCHeader:    raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax},
				Term:         5,
				LastLogIndex: last,
				LastLogTerm:  5,
				Size:         4,
			}, &resp, strings.NewReader("data"))
			if err == nil && !resp.Success {
				err = errors.New("refused")
			}
			return err
		}

		eventually(t, "a confirmation", func() bool { return install(7) == nil })
		go func() {
			rpc := <-b.Consumer()
			rpc.Respond(&raft.InstallSnapshotResponse{}, nil)
		}()
		if err := install(8); err == nil || err.Error() != "refused" {
			t.Errorf("Raft has not been queried about a newer snapshot: %v", err)
		}
	})
}
