// Package clitest runs kvctl commands in tests, and provides a fake node for them.
package clitest

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/proto/wire"
)

// Run runs a command without stdin or environment variables, and returns its exit status and output. It connects with Dial.
func Run(t *testing.T, p cli.Program, args ...string) (status int, stdout, stderr string) {
	t.Helper()
	p.Dial = Dial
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

// Unreachable is an address at which Dial finds no server.
const Unreachable = "unreachable.invalid:7400"

var (
	listeners   sync.Map // *bufconn.Listener by address
	serverCount atomic.Int64
)

// Serve runs a gRPC server until the test ends, and returns its address. register adds its services. The server is in memory,
// so that tests can run in virtual time, and only Dial reaches it.
func Serve(t *testing.T, register func(s *grpc.Server, addr string)) string {
	t.Helper()
	const bufferSize = 64 << 10
	l := bufconn.Listen(bufferSize)
	addr := fmt.Sprintf("node%d.invalid:7400", serverCount.Add(1))
	listeners.Store(addr, l)

	s := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}))
	register(s, addr)

	var wg sync.WaitGroup
	wg.Go(func() { _ = s.Serve(l) }) // returns when the server is stopped
	t.Cleanup(func() {
		s.Stop()
		wg.Wait()
		listeners.Delete(addr)
	})
	return addr
}

// Dial connects to a server that Serve has started. Any other connection is refused.
func Dial(ctx context.Context, addr string) (net.Conn, error) {
	if l, ok := listeners.Load(addr); ok {
		conn, err := l.(*bufconn.Listener).DialContext(ctx)
		if err == nil || ctx.Err() != nil {
			return conn, err
		}
	}
	return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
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
