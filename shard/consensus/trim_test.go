package consensus

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// runGroup runs a group of one node until the test ends, and waits for its election.
func runGroup(t *testing.T) *Group {
	g := openGroup(t, func(context.Context, *Leadership, time.Time) error { return nil }, func() {})
	go g.Run(t.Context())
	t.Cleanup(func() { _ = g.Close() })
	time.Sleep(500 * time.Millisecond)
	return g
}

func appendEntries(t *testing.T, g *Group) {
	t.Helper()
	for range 5 {
		if err := g.engine.Load().raft.AddVoter("n1", "n1", 0, 0).Error(); err != nil {
			t.Fatal(err)
		}
	}
}

// TestTrimNeedsNoCheckpoint: the log is truncated up to the last checkpoint, whose entry stays, without writing another one.
func TestTrimNeedsNoCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := runGroup(t)
		appendEntries(t, g)
		if err := g.cfg.Store.Checkpoint(t.Context()); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		checkpoint := g.cfg.Store.CheckpointMeta().Index

		appendEntries(t, g)
		if err := g.trimOnce(); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		if first, _ := g.cfg.Log.FirstIndex(); first != checkpoint {
			t.Errorf("the log begins at %d, want %d", first, checkpoint)
		}
		if got := g.cfg.Store.CheckpointMeta().Index; got != checkpoint {
			t.Errorf("the checkpoint is at %d, want it to stay at %d", got, checkpoint)
		}
	})
}

// TestTrimAfterRaftRestart: a new Raft object replays the log from the checkpoint at which it started, even if the store
// has written a later one since. It panics if an entry is missing.
func TestTrimAfterRaftRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := runGroup(t)
		appendEntries(t, g)
		g.raftStuck <- struct{}{}
		synctest.Wait()

		if err := g.cfg.Store.Checkpoint(t.Context()); err != nil {
			t.Fatal(err)
		}
		checkpoint := g.cfg.Store.CheckpointMeta().Index
		if applied := g.engine.Load().raft.AppliedIndex(); applied >= checkpoint {
			t.Fatalf("raft has applied entry %d, want it to be behind the checkpoint at %d", applied, checkpoint)
		}

		if err := g.trimOnce(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(500 * time.Millisecond) // wait for the election and the replay

		appendEntries(t, g)
		if err := g.trimOnce(); err != nil {
			t.Fatal(err)
		}
		if first, _ := g.cfg.Log.FirstIndex(); first != checkpoint {
			t.Errorf("the log begins at %d, want %d", first, checkpoint)
		}
	})
}

// TestRetainedBytes: few shards retain as much log together as many, and a shard retains less again once it is split.
func TestRetainedBytes(t *testing.T) {
	st, err := store.Open(store.Config{Path: filepath.Join(t.TempDir(), "data.db")})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	g := &Group{cfg: Config{Store: st, Retention: LogRetention{Bytes: 64, AllSlotsBytes: 256}}}
	if got := g.retainedBytes(); got != 64 {
		t.Errorf("without slots: got %d bytes, want 64", got)
	}

	for _, c := range []struct {
		shards uint16
		want   int64
	}{{1, 256}, {2, 128}, {4, 64}, {16, 64}} {
		var owned slot.Set
		for s := range slot.Count / c.shards {
			owned.Add(s)
		}
		b := st.Begin(st.AppliedIndex()+1, 1)
		b.SetSlots(owned, 0 /* layout */)
		b.Commit(0)
		if got := g.retainedBytes(); got != c.want {
			t.Errorf("one of %d shards: got %d bytes, want %d", c.shards, got, c.want)
		}
	}

	g.cfg.Retention.MaxBytes = func() int64 { return 20 }
	if got := g.retainedBytes(); got != 20 {
		t.Errorf("on a disk with many shards: got %d bytes, want 20", got)
	}
}
