package consensus

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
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
