package history_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check/cycles"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// Sizes of TestHistoryUnderFaults.
const (
	clientCount = 5
	keyCount    = 3
	keyLifetime = 5 * time.Second // clients use a key for this long
	callWait    = 300 * time.Millisecond
	latency     = 5 * time.Millisecond // so that calls take time and overlap
)

// TestHistoryUnderFaults records transactions while nodes are partitioned, crash and come back. There must be transactions
// with each outcome, and together they must be strictly serializable.
func TestHistoryUnderFaults(t *testing.T) {
	seed := seeded.Seed(t)
	var txns []history.Txn
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{Shards: 2, Latency: latency})
		defer c.Close()
		names := c.Names()
		c.WaitReady(20*time.Second, names...)

		rec := history.NewRecorder()
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		var element atomic.Int64
		for i := range clientCount {
			cl := c.Connect(fmt.Sprintf("app%d", i), client.Config{})
			rng := rand.New(rand.NewPCG(seed, uint64(i)))
			wg.Go(func() { runClient(ctx, rec, cl, i, rng, &element) })
		}

		for _, victim := range names {
			time.Sleep(2 * time.Second)
			c.Net.Partition([]string{victim}, c.NamesExcept(victim))
			time.Sleep(3 * time.Second)
			c.Net.Heal()
			time.Sleep(2 * time.Second)
			c.Crash(victim)
			time.Sleep(2 * time.Second)
			c.StartNode(victim)
			c.WaitReady(30*time.Second, victim)
		}

		cancel()
		wg.Wait()
		readAll(t, rec, c)
		txns = rec.Txns()
	})

	count := make(map[history.Outcome]int)
	for _, x := range txns {
		count[x.Outcome]++
	}
	t.Logf("by outcome: %v", count)
	for _, o := range []history.Outcome{history.Done, history.Failed, history.Unknown} {
		if count[o] == 0 {
			t.Errorf("none is %v", o)
		}
	}
	if err := cycles.Check(txns); err != nil {
		t.Error(err)
	}
}

// runClient appends to lists and reads them until the context ends.
func runClient(ctx context.Context, rec *history.Recorder, cl *client.Client, worker int, rng *rand.Rand, element *atomic.Int64) {
	start := time.Now()
	for ctx.Err() == nil {
		key := fmt.Sprintf("list%d/%d", rng.IntN(keyCount), time.Since(start)/keyLifetime)
		// The deadline is short, so that it sometimes passes between the two calls of an append.
		callCtx, cancel := context.WithTimeout(ctx, time.Duration(rng.Int64N(int64(callWait))))
		if rng.IntN(3) == 0 {
			rec.ReadLists(callCtx, cl, worker, false, key)
		} else {
			rec.Append(callCtx, cl, worker, key, int(element.Add(1)))
		}
		cancel()
		time.Sleep(time.Duration(rng.Int64N(int64(200 * time.Millisecond))))
	}
}

// readAll reads every list once more after all clients have stopped.
func readAll(t *testing.T, rec *history.Recorder, c *sim.Cluster) {
	t.Helper()
	cl := c.Connect("reader", client.Config{})
	read := make(map[string]bool)
	for _, x := range rec.Txns() {
		for _, m := range x.Ops {
			if read[m.Key] {
				continue
			}
			read[m.Key] = true
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			if x, _ := rec.ReadLists(ctx, cl, clientCount, false, m.Key); x.Outcome != history.Done {
				t.Errorf("%s could not be read at the end", m.Key)
			}
			cancel()
		}
	}
}
