package meta

import (
	"errors"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestFinishWithoutNode: an upgrade can be finished without a node only if the node is not running.
func TestFinishWithoutNode(t *testing.T) {
	m := &kvdpb.ClusterMap{Nodes: []*kvdpb.Node{{Id: "n1", FeatureLevel: 1}, {Id: "n2"}, {Id: "n3"}}}
	alive := func(node string) bool { return node != "n3" }
	for _, tc := range []struct{ without, want string }{
		{"n2,n3", "n2 is still running"},
		{"n3", "install it on node n2"},
		{"n9", "no node n9"},
	} {
		err := raiseLevel(m, 1, strings.Split(tc.without, ","), alive)
		if !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), tc.want) || m.FeatureLevel != 0 {
			t.Errorf("without %s: level %d, %v, want %q", tc.without, m.FeatureLevel, err, tc.want)
		}
	}
}

// TestLevelNotToldYet: in a cluster that uses a level already, all nodes support it, even one that has not reported its
// own.
func TestLevelNotToldYet(t *testing.T) {
	m := &kvdpb.ClusterMap{FeatureLevel: 1, Nodes: []*kvdpb.Node{{Id: "n1", FeatureLevel: 1}, {Id: "n2"}}}
	alive := func(string) bool { return true }
	if err := CheckUpgrade(m, 1, nil, alive); err != nil {
		t.Errorf("finishing once more is rejected: %v", err)
	}
	if err := CheckUpgrade(m, 1, []string{"n9"}, alive); !errors.Is(err, ErrRejected) {
		t.Errorf("without a node that does not exist: %v", err)
	}
}
