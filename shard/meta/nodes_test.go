package meta

import (
	"errors"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// TestAddNodeAtTakenAddress: the rejection says how to replace the node that has the address.
func TestAddNodeAtTakenAddress(t *testing.T) {
	m := &kvdpb.ClusterMap{FeatureLevel: level.Oldest, Nodes: []*kvdpb.Node{{Id: "n3", PeerAddr: "a:1", Incarnation: 3}}}
	err := AddNode(m, &kvdpb.Node{Id: "n4", PeerAddr: "a:1", Incarnation: 4, FeatureLevel: level.Oldest}, nil)
	if !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), "start this node as n3") {
		t.Error(err)
	}
}

// TestReplacedNodesAreForgotten: the map keeps a limited number of replaced nodes.
func TestReplacedNodesAreForgotten(t *testing.T) {
	m := &kvdpb.ClusterMap{FeatureLevel: level.Oldest, Nodes: []*kvdpb.Node{{Id: "n1", Incarnation: 1}}}
	for i := range uint64(2000) {
		if err := AddNode(m, &kvdpb.Node{Id: "n1", Incarnation: 2 + i, FeatureLevel: level.Oldest}, func() error { return nil }); err != nil {
			t.Fatal(err)
		}
	}
	if n := len(m.Removed); n != 1000 || m.Removed[n-1] != 2000 {
		t.Errorf("the map remembers %d nodes that were replaced", n)
	}
}

// TestJoinByAnyName: a node can join only with a valid name, because names are used in messages, commands and files.
func TestJoinByAnyName(t *testing.T) {
	for _, name := range []string{"", "$(reboot)", "n4\nn5", "-x", strings.Repeat("n", 64)} {
		m := &kvdpb.ClusterMap{FeatureLevel: level.Oldest}
		if err := AddNode(m, &kvdpb.Node{Id: name, Incarnation: 4, FeatureLevel: level.Oldest}, nil); !errors.Is(err, ErrRejected) || len(m.Nodes) > 0 {
			t.Errorf("%q: %v, and the map has %d nodes", name, err, len(m.Nodes))
		}
	}
}

// TestAddNodeOfOldRelease: a node that could not serve in the cluster does not become a member.
func TestAddNodeOfOldRelease(t *testing.T) {
	m := &kvdpb.ClusterMap{FeatureLevel: level.Newest}
	if err := AddNode(m, &kvdpb.Node{Id: "n4", Incarnation: 4, FeatureLevel: level.Oldest}, nil); err == nil || len(m.Nodes) > 0 {
		t.Errorf("%v, and the members are %v", err, m.Nodes)
	}
}
