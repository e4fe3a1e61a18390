package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/check/cycles"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// TestBackups takes backups while clients make calls without a pause, clocks jump, leaderships move, and the history
// is compacted every second. Each backup must be a read of all keys at one point in time.
func TestBackups(t *testing.T) {
	seed, dir := seeded.Seed(t), t.TempDir()
	recorder := history.Recorder{Disturbed: history.Service | history.History}
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 4, Latency: 500 * time.Microsecond, MemtableBytes: memtableBytes})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		recorder.Start()
		const timeout = 10 * time.Second
		registers := workload.Registers{
			Recorder:      &recorder,
			TagsPerEpoch:  2,
			EpochLength:   5 * time.Second,
			BurstLength:   100 * time.Millisecond,
			BurstInterval: time.Second,
			CallTimeout:   timeout,
		}
		lists := workload.Lists{Recorder: &recorder, ListsPerEpoch: 4, EpochLength: 5 * time.Second, Pause: 50 * time.Millisecond, CallTimeout: timeout}
		bank := workload.Bank{Recorder: &recorder, Accounts: 8, Pause: 50 * time.Millisecond, CallTimeout: timeout}
		rooms := workload.Rooms{Recorder: &recorder, Rooms: 3, Pause: 50 * time.Millisecond, CallTimeout: timeout}
		backups := workload.Backups{
			Recorder:    &recorder,
			Archive:     archive.New(archive.FolderStore(dir)),
			Registers:   &registers,
			Lists:       &lists,
			Bank:        &bank,
			Rooms:       &rooms,
			Pause:       time.Second,
			CallTimeout: timeout,
		}

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var clients sync.WaitGroup
		for i := range 2 {
			cl := c.Connect(fmt.Sprint("app", i), client.Config{Unary: i%2 == 0})
			for kind, run := range []func(context.Context, *client.Client, int, *rand.Rand){registers.Run, lists.Run, bank.Run, rooms.Run} {
				rng := rand.New(rand.NewPCG(seed, uint64(10*kind+i)))
				clients.Go(func() { run(ctx, cl, i, rng) })
			}
		}

		archivist := c.Connect("archivist", client.Config{})
		follower := c.Connect("follower", client.Config{})
		operator := c.Connect("compacter", client.Config{})
		clients.Go(func() { backups.Run(ctx, archivist, rand.New(rand.NewPCG(seed, 100))) })
		clients.Go(func() { backups.Follow(ctx, follower, rand.New(rand.NewPCG(seed, 101))) })
		clients.Go(func() {
			for ctx.Err() == nil {
				time.Sleep(time.Second)
				if _, err := operator.Admin().Compact(ctx, client.Compaction{}); err != nil && ctx.Err() == nil {
					t.Errorf("compact: %v", err)
				}
			}
		})

		rng := rand.New(rand.NewPCG(seed, 99))
		for i := range unlessShort(32, 16) {
			name, offset := c.Names()[rng.IntN(3)], time.Duration(rng.Int64N(int64(4*time.Second)))-2*time.Second
			c.JumpClock(name, offset)
			time.Sleep(250 * time.Millisecond)
			c.JumpClock(name, -offset)
			if i%8 == 7 {
				_, _ = c.handOverShards(name) // perhaps no other node can take over
			}
		}
		cancel()
		clients.Wait()

		reader := c.Connect("reader", client.Config{})
		err := errors.Join(backups.Check(timeoutContext(t, recoverTimeout), reader), bank.Check(timeoutContext(t, recoverTimeout), reader),
			rooms.Check(timeoutContext(t, recoverTimeout), reader), recorder.CheckCalls(0))
		if err != nil {
			t.Error(err)
		}
		t.Log(&backups)
	})

	if err := errors.Join(check.Registers(recorder.Ops(), checkTimeout), cycles.Check(recorder.Txns())); err != nil {
		t.Error(err)
	}
}
