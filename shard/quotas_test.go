package shard

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestQuotas: all nodes find out that a quota is full, whichever shards have the keys, and whichever node leads them now or
// later.
func TestQuotas(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.putPermissions(&kvdpb.AccessState{Quotas: []*kvdpb.Quota{{Prefix: []byte("a/"), Keys: 20}}})
		m := c.nodes["n1"].Map()

		write := func(from, to int, cmd func(key []byte) *logpb.Command) {
			t.Helper()
			for i := from; i < to; i++ {
				key := fmt.Appendf(nil, "a/%d", i)
				if _, err := c.leader(m.ShardOfKey(key)).Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{cmd(key)}}); err != nil {
					t.Fatal(err)
				}
			}
		}
		put := func(key []byte) *logpb.Command {
			return &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: []byte("1")}}}
		}

		awaitUsage := func(keys uint64, full bool) {
			t.Helper()
			c.waitUntil(5*time.Second, func() error {
				for _, n := range c.runningNodes() {
					uses := n.Quotas()
					isFull := n.FullQuota(func(use *kvdpb.QuotaUse) bool { return bytes.HasPrefix([]byte("a/new"), use.Quota.Prefix) }) != nil
					if len(uses) != 1 || uses[0].Counting || uses[0].Keys != keys || isFull != full {
						return fmt.Errorf("%s has %v", n.cfg.Node, uses)
					}
				}
				return nil
			})
			if n := c.gatherMetrics("kvd_quotas_full")["kvd_quotas_full"]; n > 0 != full {
				t.Errorf("%.0f quotas are full by the metrics, and %t is right", n, full)
			}
		}

		write(0, 19, put)
		awaitUsage(19, false)
		write(19, 20, put)
		awaitUsage(20, true)

		for _, n := range c.runningNodes() {
			if err := n.HandOverLeadership(t.Context()); err != nil {
				t.Fatal(err)
			}
			time.Sleep(5 * time.Second)
			awaitUsage(20, true)
		}

		write(10, 12, func(key []byte) *logpb.Command {
			return &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: key}}}
		})
		awaitUsage(18, false)
	})
}
