package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// mixedCluster is a cluster at feature level 1 whose nodes run different releases.
type mixedCluster struct {
	mu    sync.Mutex
	nodes []*kvdpb.Node
	level uint32
}

// mixedNode behaves like all releases: it raises the cluster to its own level, unless another node is below that.
type mixedNode struct {
	kvdpb.UnimplementedClusterServer
	cluster *mixedCluster
	self    *kvdpb.Node
}

func (n *mixedNode) GetMap(context.Context, *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	return &kvdpb.GetMapResponse{
		Header:     &kvdpb.ResponseHeader{Revision: 1, Epoch: 1},
		Node:       n.self.Id,
		SlotOwners: slices.Repeat([]uint32{1}, slot.Count),
		Map: &kvdpb.ClusterMap{
			Epoch:        1,
			ClusterId:    "c",
			FeatureLevel: n.cluster.level,
			Nodes:        n.cluster.nodes,
			Shards:       []*kvdpb.Shard{{Id: 1, Replicas: []string{"n1"}}},
		},
	}, nil
}

func (n *mixedNode) FinishUpgrade(_ context.Context, req *kvdpb.FinishUpgradeRequest) (*kvdpb.FinishUpgradeResponse, error) {
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	for _, other := range n.cluster.nodes {
		if other.FeatureLevel < n.self.FeatureLevel && !slices.Contains(req.Without, other.Id) {
			return nil, rejection("install the new release on " + other.Id)
		}
	}
	n.cluster.level = max(n.cluster.level, n.self.FeatureLevel)
	return &kvdpb.FinishUpgradeResponse{FeatureLevel: n.cluster.level}, nil
}

// TestFinishWithOldNode: while a node runs an earlier release, 'upgrade finish' fails and changes nothing, whichever node
// kvctl reaches first. That includes a cluster in which only kvctl has been upgraded.
func TestFinishWithOldNode(t *testing.T) {
	for _, c := range []struct {
		levels    []uint32
		flags     string
		status    int
		says      string
		wantLevel uint32
	}{
		{[]uint32{2, 3, 3}, "", cli.ExitConditionFailed, "install the new release on n1", 1},
		{[]uint32{3, 2, 3}, "", cli.ExitConditionFailed, "install the new release on n2", 1},
		{[]uint32{3, 3, 2}, "", cli.ExitConditionFailed, "install the new release on n3", 1},
		{[]uint32{1, 1, 1}, "", cli.ExitConditionFailed, "the nodes still run an older release", 1},
		{[]uint32{1, 1, 3}, "--without n3", cli.ExitConditionFailed, "the nodes still run an older release", 1},
		{[]uint32{3, 3, 3}, "", cli.ExitOK, "finalized an earlier upgrade", 3},
		{[]uint32{3, 3, 3}, "", cli.ExitOK, "is at feature level 3", 3},
		{[]uint32{3, 3, 2}, "--without n3", cli.ExitOK, "is at feature level 3", 3},
		{[]uint32{2, 3, 2}, "--without n2", cli.ExitOK, "is at feature level 2", 2},
	} {
		t.Run(fmt.Sprint(c.levels, c.flags), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				mixed := &mixedCluster{level: 1}
				mixed.mu.Lock()
				for i, level := range c.levels {
					self := &kvdpb.Node{Id: fmt.Sprint("n", i+1), FeatureLevel: level}
					self.ClientAddr = clitest.Serve(t, func(s *grpc.Server, _ string) {
						kvdpb.RegisterClusterServer(s, &mixedNode{cluster: mixed, self: self})
						if strings.HasSuffix(c.flags, self.Id) {
							s.Stop() // the node is lost
						}
					})
					mixed.nodes = append(mixed.nodes, self)
				}
				mixed.mu.Unlock()

				for _, node := range mixed.nodes {
					if strings.HasSuffix(c.flags, node.Id) {
						continue
					}
					mixed.mu.Lock()
					mixed.level = 1
					mixed.mu.Unlock()

					args := append([]string{"upgrade", "finish", "--endpoints", node.ClientAddr}, strings.Fields(c.flags)...)
					status, out, errs := clitest.Run(t, program, args...)
					if status != c.status || !strings.Contains(out+errs, c.says) {
						t.Errorf("through %s: status %d, %q, want %d and %q", node.Id, status, out+errs, c.status, c.says)
					}
				}

				mixed.mu.Lock()
				defer mixed.mu.Unlock()
				if mixed.level != c.wantLevel {
					t.Errorf("the cluster uses level %d, want %d", mixed.level, c.wantLevel)
				}
			})
		})
	}
}

// TestFinishTwice: a script may repeat 'upgrade finish' once the nodes run the release of kvctl.
func TestFinishTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		self := &kvdpb.Node{Id: "n1", FeatureLevel: level.Newest}
		mixed := &mixedCluster{level: 1, nodes: []*kvdpb.Node{self}}
		mixed.mu.Lock()
		self.ClientAddr = clitest.Serve(t, func(s *grpc.Server, _ string) {
			kvdpb.RegisterClusterServer(s, &mixedNode{cluster: mixed, self: self})
		})
		mixed.mu.Unlock()

		for run := range 2 {
			status, _, stderr := clitest.Run(t, program, "upgrade", "finish", "--endpoints", self.ClientAddr)
			if status != cli.ExitOK || stderr != "" {
				t.Errorf("run %d: got status %d and %q, want success without a warning", run+1, status, stderr)
			}
		}
	})
}
