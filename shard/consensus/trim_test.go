package consensus

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

// TestTrimNeedsNoCheckpoint: the log is truncated up to the last checkpoint, whose entry stays, without writing another one.
func TestTrimNeedsNoCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := openGroup(t, func(context.Context, *Leadership, time.Time) error { return nil }, func() {})
		ctx, cancel := context.WithCancel(t.Context())
		go g.Run(ctx)
		defer g.Close()
		defer cancel()
		time.Sleep(500 * time.Millisecond) // for the election
		appendEntries := func() {
			for range 5 {
				if err := g.engine.Load().raft.AddVoter("n1", "n1", 0, 0).Error(); err != nil {
					t.Fatal(err)
				}
			}
		}
		appendEntries()
		if err := g.cfg.Store.Checkpoint(ctx); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		checkpoint := g.cfg.Store.CheckpointMeta().Index
		appendEntries()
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
