package grpcapi

import (
	"context"
	"net"
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/relaypb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// A client that reaches only some nodes, for example through a port forward, tunnels its other connections through one of
// them:
//
//	client --(Connect stream)--> this node --(peer port)--> target node
//
//  1. The client's first chunk names the target, which must be a cluster member. It cannot name an arbitrary address.
//  2. This node reserves memory, dials the target, and confirms with an empty chunk.
//  3. All further chunks are the raw bytes of the client's connection to the target, including its TLS handshake, if any.

const (
	// RelayBytes is the cost of a relayed connection's buffers and goroutines, on the relay and again on the target.
	RelayBytes = 192 << 10
	// relayFileDivisor limits the relays of all nodes to a fraction of one node's open files, because they use peer ports.
	relayFileDivisor = 4
)

// relayService connects clients to the members that they cannot reach themselves.
type relayService struct {
	relaypb.UnimplementedRelayServer
	*service
	cfg        Config
	buffers    *memory.Consumer
	openRelays atomic.Int64
}

// Connect implements relaypb.RelayServer.
func (s *relayService) Connect(stream relaypb.Relay_ConnectServer) error {
	if err := s.relay(stream); err != nil {
		return s.statusError(err, nil)
	}
	return nil
}

func (s *relayService) relay(stream relaypb.Relay_ConnectServer) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	done, err := s.auth.RequireLocalLoginWhileOpen(ctx, cancel)
	if err != nil {
		return err
	}
	defer done()

	// The header shows that this node is alive, even if the target is not.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	target, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := s.checkTarget(ctx, target); err != nil {
		return err
	}

	// While the target does not read, the client can fill the stream's window.
	reservation := s.buffers.For(memoryUser(ctx))
	defer reservation.Release()
	open := s.openRelays.Add(1)
	defer s.openRelays.Add(-1)
	nodeCount := int64(len(s.shardNode.Map().Nodes))
	hasFiles := open*relayFileDivisor*nodeCount <= connlimit.OpenFilesLimit()
	if !hasFiles || !reservation.TryResize(RelayBytes+s.memory.WindowBytes()) {
		return apierr.Errorf(kvdpb.Reason_REASON_OVERLOADED,
			"node %s relays too many connections: raise its --max-memory or open file limit", s.cfg.Name)
	}

	conn, err := s.dialTarget(ctx, target)
	if err != nil {
		return err
	}
	defer conn.Close()
	// An empty chunk tells the client that the target is connected.
	if err := stream.Send(new(relaypb.Chunk)); err != nil {
		return err
	}
	return s.copyUntilDone(ctx, stream, conn, target.Node)
}

func (s *relayService) checkTarget(ctx context.Context, target *relaypb.Chunk) error {
	if err := s.admitRequest(s.auth.LocalCaller(ctx).RequireLogin(), &kvdpb.Header{Cluster: target.Cluster}); err != nil {
		return err
	}
	switch {
	case s.cfg.NoRelay:
		return apierr.Errorf(kvdpb.Reason_REASON_REFUSED, "node %s does not relay connections (--no-relay)", s.cfg.Name)
	case s.clientAddr(target.Node) == "" || s.shardNode.IsRemoved():
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"node %s knows no member %.100q: refresh the cluster map", s.cfg.Name, target.Node)
	case s.auth.Login(ctx).OverTLS() && !target.Tls:
		return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
			"a relayed connection needs TLS too: set Config.TLS or TLSDir instead of establishing TLS in Config.Dial")
	}
	return nil
}

func (s *relayService) dialTarget(ctx context.Context, target *relaypb.Chunk) (net.Conn, error) {
	conn, err := s.cfg.DialRelayed(ctx, target.Node, callerAddr(ctx).String())
	if err != nil {
		return nil, apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE, "node %s cannot reach node %s: %v", s.cfg.Name, target.Node, err)
	}

	// The client sees only the first hop, which may be a tunnel on its loopback interface.
	if err := s.auth.Login(ctx).CheckPlaintextHop(conn.RemoteAddr()); err != nil && !target.Tls {
		conn.Close()
		return nil, apierr.Errorf(kvdpb.Reason_REASON_REFUSED, "cannot relay to node %s: %v", target.Node, err)
	}
	return conn, nil
}

// copyUntilDone copies in both directions until the relay must end. Its goroutines exit once stream and conn are closed.
func (s *relayService) copyUntilDone(ctx context.Context, stream relaypb.Stream, conn net.Conn, target string) error {
	copied := make(chan struct{})
	s.goroutines.Go(func() { relaypb.CopyToConn(conn, stream) })
	s.goroutines.Go(func() {
		defer close(copied)
		relaypb.CopyToStream(stream, conn)
	})

	closing := s.closing
	if target == s.cfg.Name {
		closing = nil // the connection drains like a direct one
	}
	select {
	case <-copied:
		return nil
	case <-closing:
		return apierr.ErrStreamClosing
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
