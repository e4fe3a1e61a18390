package shard

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestJoinIsKilled: a node is killed after some of the steps of its join, drawn at random. At its next start it
// completes the join, and gets its replicas and their votes.
func TestJoinIsKilled(t *testing.T) {
	r := seeded.Rand(t)
	steps := r.IntN(6)
	for completed := false; !completed; steps += 1 + r.IntN(9) {
		inVirtualTimeOn(t, []string{"n1", "n2"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
			c.start()
			c.awaitReady()
			key := c.keyInShard(1, 0)
			c.put(1, key, []byte("old"))

			c.addNode("n3")
			files := &failingFS{FS: faultfs.New()}
			files.stepsLeft.Store(int64(steps))
			cfg := c.config("n3")
			cfg.FS = files
			n, err := Open(t.Context(), cfg)
			delete(c.listeners, "n3")
			if err == nil {
				time.Sleep(10 * time.Second)
				completed = n.Ready() == nil
				files.Break(errors.New("killed"))
				_ = n.Close(context.Background())
			}

			c.start("n3")
			c.waitUntil(time.Minute, c.checkSettled)
			c.put(1, key, []byte("new"))
			c.close("n1") // n3 has to vote
			if got := c.get(1, key); got != "new" {
				t.Errorf("without n1 the key is %q", got)
			}
		})
		if t.Failed() {
			t.Fatalf("after %d steps", steps)
		}
	}
}
