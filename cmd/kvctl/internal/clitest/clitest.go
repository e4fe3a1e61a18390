// Package clitest runs kvctl commands in tests, and provides a fake node for them.
package clitest

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/proto/wire"
)

// Run runs a command without stdin or environment variables, and returns its exit status and output.
func Run(t *testing.T, p cli.Program, args ...string) (status int, stdout, stderr string) {
	t.Helper()
	var out, errs strings.Builder
	status = p.Run(t.Context(), args, nil /* stdin */, &out, &errs, nil /* env */)
	return status, out.String(), errs.String()
}

// StartNode starts a fake single-node, single-shard cluster and returns its address. The node serves the cluster map and
// any services that register adds.
func StartNode(t *testing.T, register func(*grpc.Server)) string {
	t.Helper()
	return Serve(t, func(s *grpc.Server, addr string) {
		kvdpb.RegisterClusterServer(s, singleNode{addr: addr})
		register(s)
	})
}

// Serve runs a gRPC server on a loopback address until the test ends, and returns the address. register adds its services.
func Serve(t *testing.T, register func(s *grpc.Server, addr string)) string {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}))
	register(s, l.Addr().String())

	var wg sync.WaitGroup
	wg.Go(func() { _ = s.Serve(l) }) // returns when the server is stopped
	t.Cleanup(func() {
		s.Stop()
		wg.Wait()
	})
	return l.Addr().String()
}

type singleNode struct {
	kvdpb.UnimplementedClusterServer
	addr string
}

func (n singleNode) GetMap(context.Context, *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	m := &kvdpb.ClusterMap{
		FeatureLevel: level.Newest,
		Epoch:        1,
		ClusterId:    "c",
		Shards:       []*kvdpb.Shard{{Id: 1, Replicas: []string{"n1"}}},
		Nodes:        []*kvdpb.Node{{Id: "n1", ClientAddr: n.addr}},
	}
	owners := make([]uint32, slot.Count)
	for i := range owners {
		owners[i] = 1
	}

	return &kvdpb.GetMapResponse{
		Header:     &kvdpb.ResponseHeader{Revision: 1, Epoch: 1},
		Map:        m,
		Node:       "n1",
		SlotOwners: owners,
	}, nil
}
