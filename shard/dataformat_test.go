package shard

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestDataFormat: the previous release can read the data files for as long as the cluster may go back to it. Once the
// map has the new feature level, all files are converted without any write, even on a node that was down.
func TestDataFormat(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.useFeatureLevel0()
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("v"))
		time.Sleep(time.Minute)

		formats := func(want uint32) error {
			for name, n := range c.nodes {
				for _, r := range n.replicas.all() {
					if got := r.Store().Stats().Format; got != want {
						return fmt.Errorf("shard %d on %s has a data file of format %d, want %d", r.ID(), name, got, want)
					}
				}
			}
			return nil
		}
		if err := formats(3); err != nil {
			t.Error(err)
		}

		for i, to := range []uint32{level.DataFile4, level.DataFile5} {
			format := uint32(4 + i)
			leader := c.leader(MetaShard)
			away := c.otherNodes(leader.Member().Node)[0]
			c.close(away)
			if err := c.nodes[leader.Member().Node].clusterRecords.ChangeMap(t.Context(), func(m *kvdpb.ClusterMap) error {
				m.FeatureLevel = to
				return nil
			}); err != nil {
				t.Fatal(err)
			}

			c.waitUntil(time.Second, func() error { return formats(format) })
			c.start(away)
			c.waitUntil(5*time.Second, func() error { return formats(format) })
			if got := c.get(1, c.keyInShard(1, 0)); got != "v" {
				t.Errorf("after the upgrade a key is %q", got)
			}
		}
	})
}
