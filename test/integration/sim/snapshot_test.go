package sim

import (
	"context"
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

// TestSnapshotUnderLoad crashes a follower until the log no longer has the entries it needs. While clients write, it
// must get a snapshot and catch up, and then be able to form a majority.
func TestSnapshotUnderLoad(t *testing.T) {
	seed := seeded.Seed(t)
	var recorder history.Recorder
	synctest.Test(t, func(t *testing.T) {
		recorder.Start()
		c := Start(t, Config{Shards: 1, Retention: shortRetention, MemtableBytes: memtableBytes})
		defer c.Close()
		names := c.Names()
		c.WaitReady(20*time.Second, names...)

		work := workload.Registers{
			Recorder:      &recorder,
			TagsPerEpoch:  2,
			EpochLength:   20 * time.Second,
			BurstLength:   100 * time.Millisecond,
			BurstInterval: time.Second,
			CallTimeout:   3 * time.Second,
		}
		ctx, cancel := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		for i := range 2 {
			cl := c.Connect("app"+names[i], client.Config{})
			clients.Go(func() { work.Run(ctx, cl, i, rand.New(rand.NewPCG(seed, uint64(i)))) })
		}

		gone := names[2]
		c.Crash(gone)
		time.Sleep(20 * time.Second)
		c.StartNode(gone)
		t.Logf("back after %s", c.WaitReady(30*time.Second, gone))
		if n := c.Metric(gone, "kvd_peer_received_messages_total", "snapshot"); n == 0 {
			t.Error("no snapshot was received: the log reached back far enough")
		}

		// Now each write needs the node that was away.
		c.Crash(names[0])
		time.Sleep(10 * time.Second)
		cancel()
		clients.Wait()
		if err := c.Put(timeoutContext(t, 20*time.Second), names[1:], "key", "value"); err != nil {
			t.Error(err)
		}

		c.StartNode(names[0])
		c.WaitReady(30*time.Second, names...)
		reader := c.Connect("reader", client.Config{})
		if err := work.ReadAll(timeoutContext(t, time.Minute), reader, len(names)); err != nil {
			t.Error(err)
		}
		if err := check.Replicas(timeoutContext(t, time.Minute), reader); err != nil {
			t.Error(err)
		}
	})

	ops := recorder.Ops()
	if len(ops) < 300 {
		t.Errorf("%d operations are too few for this test", len(ops))
	}
	if err := check.Registers(ops, checkTimeout); err != nil {
		t.Error(err)
	}
}
