package etcd

import (
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestLeasesWithoutOtherShards: leases can be listed while shards other than the keyspace's are unavailable.
func TestLeasesWithoutOtherShards(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Etcd: true, Shards: 3, Args: []string{"--replicas", "1"}})
	m, err := c.Client().Admin().ClusterMap(testContext(t))
	if err != nil {
		t.Fatal(err)
	}

	keyspaceNode, otherNode := -1, -1 // indexes of nodes
	for _, sh := range m.Shards {
		switch {
		case sh.ID == m.Spaces[0].Shard:
			keyspaceNode = c.Index(sh.Replicas[0])
		case sh.Slots > 0:
			otherNode = c.Index(sh.Replicas[0])
		}
	}
	if keyspaceNode == otherNode {
		t.Fatalf("both shards are on one node: %v", m.Shards)
	}

	client := dial(t, c.Node(keyspaceNode).EtcdAddr)
	lease, err := client.Grant(testContext(t), 600)
	if err != nil {
		t.Fatal(err)
	}

	c.Kill(otherNode)
	if resp, err := client.Leases(testContext(t)); err != nil || len(resp.Leases) != 1 || resp.Leases[0].ID != lease.ID {
		t.Errorf("the leases are %v, %v; want %x", resp, err, lease.ID)
	}
}
