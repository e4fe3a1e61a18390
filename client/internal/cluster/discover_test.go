package cluster

import (
	"crypto/tls"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/badnet"
)

// TestLinkPassesOnlyToItsMember: a member gets an endpoint's link only if its own would have been verified in the same way.
func TestLinkPassesOnlyToItsMember(t *testing.T) {
	const name, ip = "kvd.test:7400", "10.0.0.1:7400"
	right := responder{clusterID: "c", nodeID: "n1"}
	for _, test := range []struct {
		name, memberAddr string
		tls              *tls.Config
		responder        responder
		want             bool
	}{
		{"same name", name, new(tls.Config), right, true},
		{"same IP address", ip, nil, right, true},
		{"certificate for another name", ip, new(tls.Config), right, false},
		{"load balancer", "10.0.0.2:7400", nil, right, false},
		{"other cluster", name, nil, responder{clusterID: "other", nodeID: "n1"}, false},
		{"other node", name, nil, responder{clusterID: "c", nodeID: "n2"}, false},
		{"redialed", name, nil, responder{clusterID: "c", nodeID: "n1", dials: -1}, false},
	} {
		c := unstartedCluster(&sharedState{cfg: Config{TLS: test.tls}})
		endpoint, member := c.newNode("", name), c.newNode("n1", test.memberAddr)
		endpoint.resolvedAddr = ip
		l := unconnectedLink(endpoint)
		endpoint.currentLink = l
		test.responder.link = l
		endpoint.asEndpoint.responder.Store(&test.responder)

		endpoint.passLinkToMember(&RoutingTable{clusterMap: &kvdpb.ClusterMap{ClusterId: "c"}, Nodes: map[string]*Node{"n1": member}})
		if got := member.currentLink == l; got != test.want || l.isVerified() != test.want {
			t.Errorf("%s: got passed %v and verified %v, want %v", test.name, got, l.isVerified(), test.want)
		}
	}
}

func unconnectedLink(n *Node) *link {
	l := new(link)
	l.owner.Store(n)
	return l
}

// TestPassedLinkNeverReconnects: a process that takes over the address does not inherit the endpoint's verification.
func TestPassedLinkNeverReconnects(t *testing.T) {
	withName(t, func(t *nameTest) {
		addrs := []string{"10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"}
		stop := t.serve("10.0.0.1", badnet.ClusterMap(1, addrs...))
		t.resolveTo(0, "10.0.0.1")
		table, err := t.connect(nil).WaitForTable(t.Context(), time.Second)
		if err != nil {
			t.Fatal(err)
		}
		member := table.Nodes["n1"]
		if l, err := member.currentOrNewLink(); err != nil || !l.leadsToNode() {
			t.Fatalf("the member has no verified link (error %v)", err)
		}

		stop()
		other := badnet.ClusterMap(1, addrs...)
		other.Map.ClusterId = "other"
		t.serve("10.0.0.1", other)
		time.Sleep(time.Second)
		if _, err := member.Conn(t.Context()); err == nil {
			t.Error("got a connection to another cluster, want an error")
		}
	})
}
