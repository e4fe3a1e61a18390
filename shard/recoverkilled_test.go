package shard

import (
	"context"
	"errors"
	"math"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestRecoveryIsKilled: the surviving node is killed after each step of the recovery, and the operator repeats the same
// plan.
func TestRecoveryIsKilled(t *testing.T) {
	steps := 0
	for completed := false; !completed; steps++ {
		inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
			files := &failingFS{FS: faultfs.New()}
			files.stepsLeft.Store(math.MaxInt64)
			inner := c.configure
			c.configure = func(cfg *Config) {
				inner(cfg)
				if cfg.Node == "n1" {
					cfg.FS = files
				}
			}

			c.start()
			c.awaitReady()
			key := c.keyInShard(1, 0)
			c.put(1, key, []byte("kept"))
			time.Sleep(time.Second)
			c.crash("n2")
			c.crash("n3")
			time.Sleep(5 * time.Second)

			inspect := func() []*kvdpb.Inspection { return []*kvdpb.Inspection{c.nodes["n1"].Inspect(nil)} }
			plan, err := PlanRecovery(inspect(), time.Now())
			if err != nil {
				t.Fatal(err)
			}
			attempt := func() error {
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				return c.nodes["n1"].Recover(ctx, plan, inspect())
			}

			files.stepsLeft.Store(int64(steps))
			err = attempt()
			time.Sleep(10 * time.Second) // the data shards follow the map
			completed = err == nil && c.nodes["n1"].Err() == nil
			files.Break(errors.New("killed"))
			c.crash("n1")

			files = &failingFS{FS: faultfs.New()}
			files.stepsLeft.Store(math.MaxInt64)
			c.start("n1")
			c.waitUntil(time.Minute, attempt)
			c.awaitReady()
			if got := c.get(1, key); got != "kept" {
				t.Errorf("n1 reads %q", got)
			}
			c.put(1, key, []byte("new"))
		})
		if t.Failed() {
			t.Fatalf("after %d steps", steps)
		}
	}
	t.Logf("%d steps", steps)
}
