package fsm

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

func (m *machine) replicaDigest(rev uint64) ReplicaDigest {
	m.t.Helper()
	d, err := m.fsm.ReplicaDigest(ctx, rev, m.store)
	if err != nil {
		m.t.Fatal(err)
	}
	return d
}

// Replicas that have applied different entries have the same digest at each revision that both have applied, with or
// without a checkpoint. The exception is a revision before a change of slots.
func TestReplicaDigestAcrossEntries(t *testing.T) {
	rng := seeded.Rand(t)
	var logs []*raft.Log
	var near *replica
	var a ReplicaDigest
	rev := uint64(0)
	for a.Keys == 0 { // again if a transaction was prepared before all keys, and is not decided
		g := newGenerator(rng)
		g.slotsFixed = true
		logs, near = g.logs(600), newReplica(t, 64<<10)
		near.applyLogs(t, logs[:400])
		if err := near.store.Checkpoint(ctx); err != nil {
			t.Fatal(err)
		}
		rev, _ = near.fsm.Intents().CompleteRevision(near.store.Revision())
		var err error
		a, err = near.fsm.ReplicaDigest(ctx, rev, near.store)
		if err != nil {
			t.Fatal(err)
		}
	}

	far := newReplica(t, 0)
	far.applyLogs(t, logs)
	b, err := far.fsm.ReplicaDigest(ctx, rev, far.store)
	if err != nil {
		t.Fatal(err)
	}
	if a.Keys != b.Keys || a.DataHash != b.DataHash {
		t.Errorf("at revision %d one replica has %d keys of hash %x, the other %d of %x", rev, a.Keys, a.DataHash, b.Keys, b.DataHash)
	}
	if a.Index != logs[399].Index || b.Index != logs[599].Index || a.StateHash == b.StateHash {
		t.Errorf("state is %x at index %d and %x at index %d", a.StateHash, a.Index, b.StateHash, b.Index)
	}

	near.applyLogs(t, logs[400:])
	caughtUp, err := near.fsm.ReplicaDigest(ctx, rev, near.store)
	if err != nil || caughtUp != b {
		t.Errorf("at the same entry the digests are %+v and %+v, %v", caughtUp, b, err)
	}
}

// The digest covers each part of the state: if one part changes, the digest changes.
func TestReplicaDigestCoversState(t *testing.T) {
	base := func() *machine {
		m := newMachine(t)
		m.applyGroup(group(0, put("a", "1"), put("b", "2")))
		return m
	}
	plain := base()
	rev := plain.store.Revision()
	want := plain.replicaDigest(rev)

	for name, change := range map[string]func(m *machine, e *logpb.Entry){
		"bound":        func(m *machine, e *logpb.Entry) { e.MaxClosedRevision = m.nextRevision + 1 },
		"dedupe floor": func(_ *machine, e *logpb.Entry) { e.DedupeFloor = 7 },
		"keep since":   func(_ *machine, e *logpb.Entry) { e.CompactedRevision = 7 },
		"acked":        func(_ *machine, e *logpb.Entry) { e.Groups = []*logpb.Group{{ClientId: 3, Acked: 5, FirstRev: 900}} },
	} {
		changed, other := base(), base()
		e := changed.entry()
		change(changed, e)
		changed.apply(e)
		other.apply(other.entry())
		got, against := changed.replicaDigest(rev), other.replicaDigest(rev)
		if got.DataHash != want.DataHash || got.Index != against.Index || got.StateHash == against.StateHash {
			t.Errorf("%s: digests are %+v and %+v, want another state alone", name, got, against)
		}
	}

	for name, c := range map[string]*logpb.Command{"value": put("a", "3"), "key": put("c", "1"), "deleted": del("a"), "rewritten": put("a", "1")} {
		m := base()
		m.applyGroup(group(0, c))
		if got := m.replicaDigest(m.store.Revision()); got.DataHash == want.DataHash {
			t.Errorf("%s: the hash of the data is the same", name)
		}
	}
}

func TestReplicaDigestAtUnavailableRevision(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1")))
	rev := m.store.Revision()
	for _, ahead := range []uint64{0, rev + 1, ^uint64(0)} {
		if _, err := m.fsm.ReplicaDigest(ctx, ahead, m.store); !errors.Is(err, ErrReplicaBehind) {
			t.Errorf("a digest at %d of a replica at %d: %v, want ErrBehind", ahead, rev, err)
		}
	}
	e := m.entry(group(0, put("a", "2")))
	e.CompactedRevision = rev + 1
	m.apply(e)
	var compacted *store.CompactedError
	if _, err := m.fsm.ReplicaDigest(ctx, rev, m.store); !errors.As(err, &compacted) || compacted.OldestRevision != rev+1 {
		t.Errorf("a digest below what is kept: %v, want what is kept", err)
	}
}

func TestAwaitRevision(t *testing.T) {
	m := newMachine(t)
	rev := m.store.Revision()
	if err := m.fsm.AwaitRevision(ctx, rev); err != nil {
		t.Fatal(err)
	}
	short := poll.Expiring(t, time.Millisecond)
	if err := m.fsm.AwaitRevision(short, rev+1); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a wait for what does not come: %v", err)
	}
	done := make(chan error)
	go func() { done <- m.fsm.AwaitRevision(ctx, rev+3) }()
	m.apply(m.entry()) // no revision
	m.applyGroup(group(0, put("a", "1")))
	m.applyGroup(group(0, put("a", "2"), put("a", "3"), put("a", "4")))
	if err := <-done; err != nil {
		t.Error(err)
	}
}
