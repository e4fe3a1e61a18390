package cluster

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/badnet"
)

// newOfflineCluster returns a client whose connections all fail, for tests of its table.
func newOfflineCluster(t *testing.T) *Cluster {
	t.Helper()
	var dials atomic.Int64
	c := newCluster(t, newTestConfig("seed:1", badnet.UnreachableDialer(&dials)))
	return c
}

func TestApplyMap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newOfflineCluster(t)
		defer c.Close()
		for _, invalid := range []*kvdpb.GetMapResponse{{}, {Map: &kvdpb.ClusterMap{}}, {Map: &kvdpb.ClusterMap{Epoch: 1}, SlotOwners: make([]uint32, 5)}} {
			if err := c.applyMap("a:1", invalid); !errors.Is(err, ErrUnavailable) {
				t.Errorf("a node without a map: %v", err)
			}
		}

		mustApply := func(resp *kvdpb.GetMapResponse) *RoutingTable {
			t.Helper()
			if err := c.applyMap("a:1", resp); err != nil {
				t.Fatal(err)
			}
			return c.table.Load()
		}

		first := mustApply(badnet.ClusterMap(5, "a:1", "b:1", ""))
		if len(first.Nodes) != 2 || len(first.ShardsWithSlots) != 2 || first.Owner(0).ID != 1 || first.Owner(1).ID != 2 {
			t.Fatalf("table %+v", first)
		}
		if mustApply(badnet.ClusterMap(4, "x:1")) != first || mustApply(badnet.ClusterMap(5, "x:1")) != first {
			t.Error("a map that is not newer replaced the table")
		}

		leaders := &kvdpb.GetMapResponse{Map: &kvdpb.ClusterMap{ClusterId: "c", Epoch: 5}, Leaders: []*kvdpb.ShardLeader{{Shard: 1, Node: "n2", Term: 7}}}
		if mustApply(leaders) != first || first.shards[1].leader.Load().Node != first.Nodes["n2"] {
			t.Error("a response without the map did not update the leaders")
		}

		second := mustApply(badnet.ClusterMap(6, "a:1", "b:2", "c:1"))
		if second.Nodes["n1"] != first.Nodes["n1"] || second.Nodes["n2"] == first.Nodes["n2"] || second.Nodes["n3"] == nil {
			t.Error("a node was not kept, or was kept though its address has changed")
		}
		if second.shards[1] != first.shards[1] || len(*second.shards[1].replicas.Load()) != 3 {
			t.Error("the shard was not kept")
		}
		if !first.Nodes["n2"].closed {
			t.Error("the node at the old address is not closed")
		}

		foreign := badnet.ClusterMap(7, "a:1")
		foreign.Map.ClusterId = "other"
		if err := c.applyMap("a:1", foreign); !errors.Is(err, ErrOtherCluster) {
			t.Errorf("a node of another cluster: %v", err)
		}
	})
}

func TestReportedLeaderIsUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newOfflineCluster(t)
		defer c.Close()
		report := func(epoch, term uint64, leader string) {
			t.Helper()
			m := badnet.ClusterMap(epoch, "a:1", "b:1", "c:1")
			m.Leaders = []*kvdpb.ShardLeader{{Shard: 1, Node: leader, Term: term}, {Shard: 77, Node: leader}, {Shard: 2, Node: "n77"}}
			if err := c.applyMap("a:1", m); err != nil {
				t.Fatal(err)
			}
		}

		report(1, 3, "n2")
		tbl := c.table.Load()
		sh, nodes := tbl.shards[1], tbl.Nodes
		expect := func(stage string, want *Node) {
			t.Helper()
			if st := sh.PickReplica(); st == nil || st.Node != want {
				t.Errorf("%s: picked %v, want %v", stage, st.Node, want)
			}
		}

		expect("after the first report", nodes["n2"])
		report(1, 2, "n1")
		expect("after a report with an older term", nodes["n2"])
		report(1, 4, "n3")
		expect("after a report with a newer term", nodes["n3"])
		sh.setLeader(nodes["n1"])
		expect("after a hint", nodes["n1"])

		sh.forgetLeader(sh.PickReplica())
		picked := map[*Node]bool{}
		for range 3 { // the replicas take turns
			st := sh.PickReplica()
			picked[st.Node] = true
			sh.forgetLeader(st)
		}
		if len(picked) != 3 {
			t.Errorf("without a leader %d of 3 replicas were queried", len(picked))
		}

		report(1, 4, "n3")
		expect("after another report with the same term", nodes["n3"])
		nodes["n3"].avoid()
		if sh.PickReplica().Node == nodes["n3"] {
			t.Error("picked the leader though it is avoided")
		}
		unconnectedLink(nodes["n3"]).markReceived()
		expect("after the node has sent something", nodes["n3"])

		for _, n := range nodes {
			n.avoid()
		}
		if sh.PickReplica() == nil || sh.pickForRead() == nil {
			t.Error("picked no replica when all are avoided")
		}
	})
}

// TestUnseenRevision: a revision at which a read has completed is not ahead, even if no response header had it. So the
// client retries if a node that has crashed does not know the revision yet.
func TestUnseenRevision(t *testing.T) {
	c := unstartedCluster(new(sharedState))
	c.observeRevision(5)
	storeMax(&c.readRevision, 9)
	storeMax(&c.readRevision, 7)
	for rev, want := range map[uint64]bool{5: false, 9: false, 10: true} {
		if got := c.IsUnseenRevision(rev); got != want {
			t.Errorf("%d is ahead: %v, want %v", rev, got, want)
		}
	}
}

// TestIPv6ZoneOfNodes: a link-local address gets the zone of the address that returned the map, whatever zone the map has.
func TestIPv6ZoneOfNodes(t *testing.T) {
	for _, c := range [][3]string{
		{"[fe80::1%eth0]:1", "[fe80::2]:7400", "[fe80::2%eth0]:7400"},
		{"[fe80::1%eth0]:1", "[fe80::2%lan3]:7400", "[fe80::2%eth0]:7400"},
		{"n1:1", "[fe80::2%lan3]:7400", "[fe80::2%lan3]:7400"},
		{"[fe80::1%eth0]:1", "[2001:db8::2]:7400", "[2001:db8::2]:7400"},
		{"[fe80::1%eth0]:1", "n2:7400", "n2:7400"},
	} {
		if got := withIPv6Zone(c[0], c[1]); got != c[2] {
			t.Errorf("%s in a map from %s: got %s, want %s", c[1], c[0], got, c[2])
		}
	}
}
