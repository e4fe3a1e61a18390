package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// TestBank moves money between accounts on several shards, while the clocks of the nodes jump by up to two seconds.
// All readers must see the same sum.
func TestBank(t *testing.T) {
	runWithClockJumps(t, func(r *history.Recorder) contendedWork {
		return &workload.Bank{Recorder: r, Accounts: 8, Pause: 5 * time.Millisecond, CallTimeout: 10 * time.Second}
	})
}

// TestLocks makes clients compete for few locks. The holder of a lock increments a number, and some holders stop without
// releasing their lock. No number may be written twice.
func TestLocks(t *testing.T) {
	runWithClockJumps(t, func(r *history.Recorder) contendedWork {
		return &workload.Locks{
			Recorder:           r,
			Locks:              3,
			Pause:              5 * time.Millisecond,
			TTL:                time.Second,
			Patience:           20 * time.Second,
			ExclusiveAfterLoss: 50 * time.Millisecond,
		}
	})
}

// contendedWork is work in which several clients use the same few keys.
type contendedWork interface {
	fmt.Stringer
	Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand)
	Check(ctx context.Context, cl *client.Client) error
}

// runWithClockJumps lets clients work without a pause while clocks jump. Then it checks their results, and that no
// records of transactions are left.
func runWithClockJumps(t *testing.T, begin func(*history.Recorder) contendedWork) {
	seed, dir := seeded.Seed(t), t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 4, Dir: dir, Latency: 500 * time.Microsecond, MemtableBytes: memtableBytes})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		var recorder history.Recorder
		recorder.Start()
		work := begin(&recorder)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var clients sync.WaitGroup
		for i := range 8 {
			cl := c.Connect(fmt.Sprint("app", i), client.Config{Unary: i%2 == 0})
			rng := rand.New(rand.NewPCG(seed, uint64(i)))
			clients.Go(func() { work.Run(ctx, cl, i, rng) })
			if bank, ok := work.(*workload.Bank); ok && i < 2 {
				clients.Go(func() { bank.Watch(ctx, cl) })
			}
		}

		rng := rand.New(rand.NewPCG(seed, 99))
		for range unlessShort(40, 10) {
			name, offset := c.Names()[rng.IntN(3)], time.Duration(rng.Int64N(int64(4*time.Second)))-2*time.Second
			c.JumpClock(name, offset)
			time.Sleep(250 * time.Millisecond)
			c.JumpClock(name, -offset)
		}
		cancel()
		clients.Wait()

		reader := c.Connect("reader", client.Config{})
		if err := work.Check(timeoutContext(t, recoverTimeout), reader); err != nil {
			t.Error(err)
		}
		if err := check.Replicas(timeoutContext(t, recoverTimeout), reader); err != nil {
			t.Error(err)
		}
		awaitNoTxns(t, reader, time.Now())
		t.Log(work)
		checkNoTxnRecords(t, c, dir, 4)
	})
}
