package sim

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// TestEtcdStatusWithoutReplica: nodes without a replica of the keyspace's shard know its leader, too.
func TestEtcdStatusWithoutReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 5, Shards: 4, Etcd: true, Latency: 100 * time.Microsecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(10 * time.Second)

		replicas := 0
		for i, n := range c.ConnectEtcd("etcd") {
			s, err := n.Maintenance.Status(timeoutContext(t, time.Minute), &etcdpb.StatusRequest{})
			if err != nil {
				t.Fatal(err)
			}
			if s.Leader == 0 || len(s.Errors) > 0 {
				t.Errorf("node %d has the status %v", i+1, s)
			}
			if s.DbSize > 0 {
				replicas++
			}
		}
		if replicas == 0 || replicas == 5 {
			t.Errorf("%d of 5 nodes have a replica", replicas)
		}
	})
}
