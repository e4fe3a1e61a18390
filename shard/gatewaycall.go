package shard

import (
	"context"
	"errors"
	"fmt"
	"net"

	"github.com/kvd-io/kvd/shard/transport"
)

// methodZooKeeper carries opaque messages between the ZooKeeper gateways of two nodes.
const methodZooKeeper uint8 = 13

// HandleZooKeeper sets the handler for CallZooKeeper.
func (n *Node) HandleZooKeeper(handle func(ctx context.Context, req []byte) ([]byte, error)) {
	n.transport.Handle(methodZooKeeper, func(ctx context.Context, _ string, req []byte) ([]byte, error) {
		return handle(ctx, req)
	})
}

// CallZooKeeper sends a request to the ZooKeeper gateway of a peer, without retries. It returns no response and no error if
// node is not a reachable peer or has no such gateway. After an error, the request may or may not be handled.
func (n *Node) CallZooKeeper(ctx context.Context, node string, req []byte) ([]byte, error) {
	return n.callIfReachable(ctx, node, methodZooKeeper, req)
}

// methodQuietRange carries a kvdpb.QuietRange in both directions.
const methodQuietRange uint8 = 14

// HandleQuietRange sets the handler for CallQuietRange.
func (n *Node) HandleQuietRange(handle func(ctx context.Context, req []byte) ([]byte, error)) {
	n.transport.Handle(methodQuietRange, func(ctx context.Context, _ string, req []byte) ([]byte, error) {
		return handle(ctx, req)
	})
}

// CallQuietRange is like CallZooKeeper, for the watches of a peer.
func (n *Node) CallQuietRange(ctx context.Context, node string, req []byte) ([]byte, error) {
	return n.callIfReachable(ctx, node, methodQuietRange, req)
}

func (n *Node) callIfReachable(ctx context.Context, node string, method uint8, req []byte) ([]byte, error) {
	checkPeer := func() error {
		if n.sinceHeard(node) > peerTimeout {
			return fmt.Errorf("node %s is not responding", node)
		}
		return nil
	}
	isPeer := node != "" && node != n.cfg.Node
	reachable := isPeer && checkPeer() == nil && n.transport.Connected(node)
	if !reachable {
		return nil, nil
	}

	ctx, stop := cancelWhen(ctx, shardCallTimeout, checkPeer)
	defer stop()
	resp, err := n.transport.Call(ctx, node, method, req)
	switch {
	case errors.Is(err, transport.ErrUnknownMethod):
		return nil, nil
	case err != nil && ctx.Err() != nil:
		return nil, context.Cause(ctx)
	}
	return resp, err
}

// ServeClientPort lets peers reach this node's client port, to which dial connects, through the peer port.
func (n *Node) ServeClientPort(dial transport.DialFunc) { n.transport.HandleTunnels(dial) }

// DialClientPort connects to the client port of a peer through its peer port; see Transport.DialTunnel.
func (n *Node) DialClientPort(ctx context.Context, node, from string) (net.Conn, error) {
	return n.transport.DialTunnel(ctx, node, from)
}
