package sim

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/server"
)

// EmbeddedNode is what the simulator uses of an *embed.Node.
type EmbeddedNode interface {
	Server() *server.Node
	Ready() error
	CloseGateways()
	Close(ctx context.Context) error
}

var openNode = func(context.Context, server.Config) (EmbeddedNode, error) {
	return nil, errors.New("the test package lacks: func init() { sim.Register(embed.Open) }")
}

// Register must be called with embed.Open, from an init function of each test package that starts a cluster.
//
// This package cannot import server/embed itself: that imports the gateways, whose internal tests import this package. A
// gateway registers it from its external test package.
func Register[N EmbeddedNode](open func(context.Context, server.Config) (N, error)) {
	openNode = func(ctx context.Context, cfg server.Config) (EmbeddedNode, error) { return open(ctx, cfg) }
}

var slotsAreFixed bool

// FixSlots keeps all clusters of a test binary from gathering contended slots, unless Config.Gathers is set. Otherwise a
// test of cross-shard contention would silently become a test of one shard. Call it in an init function.
func FixSlots() { slotsAreFixed = true }
