package consensus

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/transport"
)

func TestStuckTransferIsDetected(t *testing.T) {
	timing := Timing{Election: 800 * time.Millisecond}
	now := time.Now()
	var f transferRejections
	for i := range 10 { // now and then: transfers that work
		if f.add(now.Add(time.Duration(i)*2*timing.Election), timing.Election) {
			t.Fatal("stuck after rejections far apart")
		}
		f.reset()
	}
	now = now.Add(time.Hour)
	for took := time.Duration(0); ; took += 5 * time.Millisecond {
		if !f.add(now.Add(took), timing.Election) {
			continue
		}
		if took < 2*timing.Election || took > 3*timing.Election {
			t.Errorf("found stuck after %v", took)
		}
		return
	}
}

// neverFuture is a future that Raft has forgotten.
type neverFuture struct{ end chan struct{} }

func (f neverFuture) Error() error { <-f.end; return nil }

func TestWaitEndsWithRaft(t *testing.T) {
	f := neverFuture{make(chan struct{})}
	defer close(f.end)
	e := &engine{stopped: make(chan struct{})}
	close(e.stopped)
	if err := e.await(t.Context(), f); err == nil {
		t.Error("a future without a response gave one")
	}
}

// TestNoEntriesBeforeRaftRuns: a replica accepts no entries while it reads its log, because nothing would check them
// against the committed ones.
func TestNoEntriesBeforeRaftRuns(t *testing.T) {
	err := hooks{new(Group), new(atomic.Pointer[raft.Raft])}.checkLog(new(raft.AppendEntriesRequest), 0)
	if !errors.Is(err, transport.ErrUnknownReplica) {
		t.Errorf("it returns %v, want what has the leader send them again", err)
	}
}

// TestProofsWhileLeadershipIsHandedOver: during a transfer, Raft rejects the entry by which a leader could prove its
// leadership. Its reads then fail with a NotLeaderError, so that the clients look for the next leader.
func TestProofsWhileLeadershipIsHandedOver(t *testing.T) {
	g, elsewhere := new(Group), errors.New("look elsewhere")
	g.Retire(elsewhere)
	if err := g.proofError(t.Context(), true, fmt.Errorf("barrier: %w", raft.ErrLeadershipTransferInProgress)); !errors.Is(err, elsewhere) {
		t.Errorf("a read is told %v", err)
	}
	// The same holds if Raft is too busy for that entry.
	if err := g.proofError(t.Context(), true, fmt.Errorf("barrier: %w", raft.ErrEnqueueTimeout)); !errors.Is(err, ErrNoQuorum) {
		t.Errorf("a read is told %v", err)
	}
}

// TestFuturesEndWithRaft: await depends on a field of Raft's futures that is not part of Raft's API. If this fails
// after an upgrade of Raft, see setShutdownChannel.
func TestFuturesEndWithRaft(t *testing.T) {
	conf := raft.DefaultConfig()
	conf.LocalID, conf.LogOutput = "n1", io.Discard
	store := raft.NewInmemStore()
	_, network := raft.NewInmemTransport("n1")
	ra, err := raft.NewRaft(conf, new(raft.MockFSM), store, store, raft.NewInmemSnapshotStore(), network)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = ra.Shutdown().Error() }()
	gone := make(chan struct{})
	for name, f := range map[string]raft.Future{"Apply": ra.Apply(nil, 0), "Barrier": ra.Barrier(0)} {
		if !setShutdownChannel(f, gone) {
			t.Errorf("the future of %s (%T) has no ShutdownCh of type chan struct{}", name, f)
		}
	}
}
