package shard

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestLargeValues: the log, the state machine and the store support values of 2 MiB, although nodes reject them for
// now. The values survive replication, a replay of the log, and a snapshot.
func TestLargeValues(t *testing.T) {
	const size, count = 2 << 20, 5
	for _, catchUp := range []string{"replay", "snapshot"} {
		t.Run(catchUp, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
				configure := c.configure
				c.configure = func(cfg *Config) {
					configure(cfg)
					if catchUp == "snapshot" {
						cfg.Retention = DefaultRetention
						cfg.Retention.LogBytes = 1
						cfg.Retention.LogMinEntries = 1
						cfg.Retention.CatchUpBytes = 0
					}
				}
				c.start()
				c.awaitReady()

				late := c.otherNodes(c.leader(1).Member().Node)[0]
				c.close(late)
				value := func(i int) []byte { return bytes.Repeat([]byte{byte(i + 1)}, size) }
				for i := range count {
					if o := c.put(1, c.keyInShard(1, i), value(i)); o.Code != fsm.OK {
						t.Fatalf("a put of %d bytes: %v", size, o.Code)
					}
				}
				time.Sleep(10 * time.Second) // checkpoints, after which the log may be cut

				c.start(late)
				c.waitUntil(time.Minute, func() error {
					for name, n := range c.nodes {
						r, _ := n.Replica(1)
						for i := range count {
							v, ok, err := r.Store().Get(t.Context(), c.keyInShard(1, i), 0)
							if err != nil || !ok {
								return errors.Join(err, fmt.Errorf("%s has not key %d", name, i))
							}
							if !bytes.Equal(v.Value, value(i)) {
								t.Fatalf("%s has another value of key %d", name, i)
							}
						}
					}
					return nil
				})

				r, _ := c.nodes[late].Replica(1)
				first, err := r.Log().FirstIndex()
				if err != nil || (first != 1) != (catchUp == "snapshot") {
					t.Errorf("the log of the node that was away begins at %d, %v", first, err)
				}
			})
		})
	}
}
