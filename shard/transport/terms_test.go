package transport

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// pausedStore calls pause, once, before a term is stored. It simulates a thread that is
// preempted at that point.
type pausedStore struct {
	raft.StableStore
	term  atomic.Uint64 // the term before which it pauses
	pause func()
}

func (s *pausedStore) SetUint64(key []byte, value uint64) error {
	if string(key) == keyCurrentTerm && s.term.CompareAndSwap(value, 0) {
		s.pause()
	}
	return s.StableStore.SetUint64(key, value)
}

// TestLateHeartbeat: a node votes in a newer term while it handles a heartbeat of the old one.
// It does not return to the old term.
func TestLateHeartbeat(t *testing.T) {
	c := &cluster{t: t, net: tcp{}, addrs: make(map[string]string)}
	tr := c.open("a", nil, nil)
	defer tr.Close()
	var rf *raft.Raft
	var looked func() // called between the check of Raft's state and the call of Raft's heartbeat handler
	g, err := tr.AddReplica(ReplicaConfig{ShardID: 1, TermAndRole: func() (uint64, bool) {
		term, follower := rf.CurrentTerm(), rf.State() == raft.Follower
		looked()
		return term, follower
	}})
	if err != nil {
		t.Fatal(err)
	}

	cfg := raft.DefaultConfig()
	cfg.LocalID = "a"
	cfg.Logger = hclog.NewNullLogger()
	cfg.ElectionTimeout = time.Hour
	cfg.HeartbeatTimeout, cfg.LeaderLeaseTimeout = 50*time.Millisecond, 50*time.Millisecond
	disk, snaps := raft.NewInmemStore(), raft.NewInmemSnapshotStore()
	servers := []raft.Server{{ID: "a", Address: "a"}, {ID: "b", Address: "b"}, {ID: "c", Address: "c"}}
	if err := raft.BootstrapCluster(cfg, disk, disk, snaps, g, raft.Configuration{Servers: servers}); err != nil {
		t.Fatal(err)
	}
	store := &pausedStore{StableStore: TermStore{disk, g}}
	rf, err = raft.NewRaft(cfg, &journal{}, disk, store, snaps, g)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { g.Close(); rf.Shutdown().Error() }()

	header := func(node string) raft.RPCHeader { return g.requestHeader(tr.peer(node), 0, raft.ProtocolVersionMax) }
	deliver := func(command any) any {
		resp, err := g.deliverOnce(raft.RPC{Command: command}, poll.Timeout())
		if err != nil {
			t.Error(err)
		}
		return resp
	}

	// c leads in term 5. When its next heartbeat comes, a gives up waiting for it, and b
	// stands for election.
	await := func(event string, condition func() bool) {
		poll.Eventually(t, poll.Timeout(), time.Millisecond, poll.True(event, condition))
	}
	looked = func() { await("a's own candidacy", func() bool { return rf.State() == raft.Candidate }) }
	voted := make(chan struct{})
	store.pause = func() {
		go func() {
			defer close(voted)
			r := deliver(&raft.RequestVoteRequest{RPCHeader: header("b"), Term: 6, LastLogIndex: 1, LastLogTerm: 1})
			if v, ok := r.(*raft.RequestVoteResponse); !ok || !v.Granted {
				t.Errorf("b is rejected: %+v", r)
			}
		}()
		await("the vote, or that it waits for the heartbeat", func() bool {
			select {
			case <-voted:
				return true
			default:
			}
			free := g.terms.mu.TryRLock()
			if free {
				g.terms.mu.RUnlock()
			}
			return !free
		})
	}

	for taken := false; !taken; { // again if a has given up before the heartbeat comes
		store.term.Store(0)
		deliver(&raft.AppendEntriesRequest{RPCHeader: header("c"), Term: 5})
		store.term.Store(5)
		beat := &peerpb.Heartbeat{Group: 1, Term: 5, Raft: true, Protocol: 3}
		taken = g.respondImmediately(tr.peer("c"), beat, new(peerpb.HeartbeatResult), time.Time{})
	}
	<-voted

	if term, err := disk.GetUint64([]byte(keyCurrentTerm)); term != 6 || err != nil {
		t.Errorf("a has voted for b in term 6, and has term %d on its disk (%v)", term, err)
	}

	late := &raft.AppendEntriesRequest{
		RPCHeader:    header("c"),
		Term:         5,
		PrevLogEntry: 1,
		PrevLogTerm:  1,
		Entries:      []*raft.Log{{Index: 2, Term: 5, Type: raft.LogCommand}},
	}
	if r, ok := deliver(late).(*raft.AppendEntriesResponse); !ok || r.Success {
		t.Errorf("a has voted for b in term 6, and stores an entry of c in term 5: %+v", r)
	}
}
