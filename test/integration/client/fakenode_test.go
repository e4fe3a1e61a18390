package client_test

import (
	"cmp"
	"context"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// fakeNode is a node whose responses a test chooses, for example to imitate later releases and other clusters. A handler
// that returns nil leaves the request without a response.
type fakeNode struct {
	kvdpb.UnimplementedKVServer
	kvdpb.UnimplementedClusterServer
	kvdpb.UnimplementedAccessServer

	name         string
	mapDelay     time.Duration                    // how long GetMap takes
	creds        credentials.TransportCredentials // nil: plaintext
	authenticate func(context.Context) error      // checks the login of each call and stream; nil: accepts all

	// A fake node has these RPCs only if the handlers are set.
	onSetWish      func(context.Context, *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error)
	onChangeAccess func(context.Context, *kvdpb.AccessChange) (*kvdpb.ChangeAccessResponse, error)
	recovery       kvdpb.RecoveryServer
	backup         kvdpb.BackupServer
	leases         kvdpb.LeaseServer

	// These handlers are called without mu, because they may take long.
	onRange       func(*kvdpb.RangeRequest, kvdpb.KV_RangeServer) error
	onHold        func(context.Context, *kvdpb.HoldRequest) (*kvdpb.HoldResponse, error)
	onConfirm     func(*kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error)
	onDeleteRange func(*kvdpb.DeleteRangeRequest) (*kvdpb.DeleteRangeResponse, error)

	mu               sync.Mutex // guards the fields below, and is held while a handler among them runs
	clusterMap       *kvdpb.GetMapResponse
	onBatch          func(*kvdpb.BatchRequest) *kvdpb.BatchResponse
	onTxn            func(*kvdpb.TxnRequest) (*kvdpb.TxnResponse, error)
	onSettle         func(*kvdpb.SettleRequest) *kvdpb.SettleResponse
	onWatch          func(*kvdpb.WatchRequest) []*kvdpb.WatchResponse
	metadataByMethod map[string][]metadata.MD
}

// fakeNetwork connects fake nodes and their clients in memory.
type fakeNetwork struct {
	t   testing.TB
	net *memnet.Network
}

// withFakeNodes runs a test in virtual time, with a network for fake nodes.
func withFakeNodes(t *testing.T, test func(t *testing.T, f *fakeNetwork)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, &fakeNetwork{t: t, net: memnet.New()}) })
}

// startNode starts a node. The returned function stops it.
func (f *fakeNetwork) startNode(name string, n *fakeNode) (end func()) {
	f.t.Helper()
	l, err := f.net.Host(name).Listen("tcp", clientAddr(name))
	if err != nil {
		f.t.Fatal(err)
	}
	n.name = name
	n.metadataByMethod = map[string][]metadata.MD{}
	if n.creds == nil {
		n.creds = insecure.NewCredentials()
	}

	s := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}), grpc.WaitForHandlers(true), grpc.Creds(n.creds),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if err := n.recordCall(ctx, info.FullMethod); err != nil {
				return nil, err
			}
			return next(ctx, req)
		}),
		grpc.StreamInterceptor(func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if err := n.recordCall(ss.Context(), info.FullMethod); err != nil {
				return err
			}
			return next(srv, ss)
		}))

	kvdpb.RegisterKVServer(s, n)
	kvdpb.RegisterClusterServer(s, n)
	kvdpb.RegisterAccessServer(s, n)
	if n.recovery != nil {
		kvdpb.RegisterRecoveryServer(s, n.recovery)
	}
	if n.backup != nil {
		kvdpb.RegisterBackupServer(s, n.backup)
	}
	if n.leases != nil {
		kvdpb.RegisterLeaseServer(s, n.leases)
	}

	var serving sync.WaitGroup
	serving.Go(func() { _ = s.Serve(l) })
	return func() {
		s.Stop()
		serving.Wait()
	}
}

// connect returns a client whose endpoints are the given nodes.
func (f *fakeNetwork) connect(cfg client.Config, nodes ...string) (cl *client.Client, done func()) {
	f.t.Helper()
	for _, name := range nodes {
		cfg.Endpoints = append(cfg.Endpoints, clientAddr(name))
	}
	cfg.Dial = f.net.Host(clientHost).Dial
	cl, err := client.New(cfg)
	if err != nil {
		f.t.Fatal(err)
	}
	return cl, func() {
		if err := cl.Close(); err != nil {
			f.t.Error(err)
		}
	}
}

// newClusterMap returns the map of a cluster in which every node has a replica of every shard. Slot s belongs to shard
// 1 + s % shards.
func newClusterMap(cluster string, epoch uint64, shards int, nodes ...string) *kvdpb.GetMapResponse {
	m := &kvdpb.ClusterMap{Epoch: epoch, ClusterId: cluster, FeatureLevel: level.Newest}
	for _, name := range nodes {
		m.Nodes = append(m.Nodes, &kvdpb.Node{Id: name, ClientAddr: net.JoinHostPort(name, sim.ClientPort), FeatureLevel: level.Newest})
	}
	resp := &kvdpb.GetMapResponse{Header: &kvdpb.ResponseHeader{Revision: 1, Epoch: epoch}, Map: m, SlotOwners: make([]uint32, slot.Count), Node: nodes[0]}
	for id := range uint32(shards) {
		m.Shards = append(m.Shards, &kvdpb.Shard{Id: id + 1, Replicas: nodes})
	}
	for s := range resp.SlotOwners {
		resp.SlotOwners[s] = uint32(1 + s%shards)
	}
	return resp
}

func shardLeader(shard uint32, node string) *kvdpb.ShardLeader {
	return &kvdpb.ShardLeader{Shard: shard, Node: node, Term: 1}
}

// withLock runs f while the node handles no call, so that f may change its handlers and its map.
func (n *fakeNode) withLock(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

// recordCall records the metadata of a call, and returns an error if the caller is not logged in.
func (n *fakeNode) recordCall(ctx context.Context, method string) error {
	md, _ := metadata.FromIncomingContext(ctx)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.metadataByMethod[method] = append(n.metadataByMethod[method], md)
	if n.authenticate == nil {
		return nil
	}
	return n.authenticate(ctx)
}

func (n *fakeNode) GetMap(ctx context.Context, _ *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	select {
	case <-time.After(n.mapDelay):
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.clusterMap == nil {
		return nil, rpcError(codes.Unavailable, &kvdpb.Error{Reason: kvdpb.Reason_REASON_UNAVAILABLE, Message: "no map"})
	}
	resp := proto.CloneOf(n.clusterMap)
	if slices.ContainsFunc(resp.Map.GetNodes(), func(m *kvdpb.Node) bool { return m.Id == n.name }) {
		resp.Node = n.name
	}
	return resp, nil
}

func (n *fakeNode) Batch(stream kvdpb.KV_BatchServer) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err // the client has left
		}

		n.mu.Lock()
		if n.authenticate != nil {
			if err := n.authenticate(stream.Context()); err != nil { // the login may have become invalid since the stream began
				n.mu.Unlock()
				return err
			}
		}
		if n.onBatch == nil {
			n.mu.Unlock()
			return status.Error(codes.Unimplemented, "no batches: set Config.Unary")
		}
		resp := n.onBatch(req)
		n.mu.Unlock()
		if resp == nil {
			continue
		}

		resp.Id = cmp.Or(resp.Id, req.Id)
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
}

func (n *fakeNode) Watch(stream kvdpb.KV_WatchServer) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err // the client has left
		}

		n.mu.Lock()
		if n.onWatch == nil {
			n.mu.Unlock()
			return status.Error(codes.Unimplemented, "no watches")
		}
		responses := n.onWatch(req)
		n.mu.Unlock()

		for _, resp := range responses {
			resp.Header = &kvdpb.ResponseHeader{Shard: req.Header.Shard}
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
	}
}

func (n *fakeNode) Range(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
	return n.onRange(req, stream)
}

func (n *fakeNode) DeleteRange(_ context.Context, req *kvdpb.DeleteRangeRequest) (*kvdpb.DeleteRangeResponse, error) {
	return n.onDeleteRange(req)
}

func (n *fakeNode) Hold(ctx context.Context, req *kvdpb.HoldRequest) (*kvdpb.HoldResponse, error) {
	if n.onHold == nil {
		return n.UnimplementedKVServer.Hold(ctx, req)
	}
	return n.onHold(ctx, req)
}

func (n *fakeNode) Txn(ctx context.Context, req *kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) {
	n.mu.Lock()
	resp, err := n.onTxn(req)
	n.mu.Unlock()
	if resp == nil && err == nil {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return resp, err
}

func (n *fakeNode) Settle(_ context.Context, req *kvdpb.SettleRequest) (*kvdpb.SettleResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.onSettle(req), nil
}

func (n *fakeNode) GetState(context.Context, *kvdpb.GetStateRequest) (*kvdpb.GetStateResponse, error) {
	return new(kvdpb.GetStateResponse), nil
}

func (n *fakeNode) SetWish(ctx context.Context, req *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
	if n.onSetWish == nil {
		return n.UnimplementedClusterServer.SetWish(ctx, req)
	}
	return n.onSetWish(ctx, req)
}

func (n *fakeNode) ChangeAccess(ctx context.Context, req *kvdpb.ChangeAccessRequest) (*kvdpb.ChangeAccessResponse, error) {
	if n.onChangeAccess == nil {
		return n.UnimplementedAccessServer.ChangeAccess(ctx, req)
	}
	return n.onChangeAccess(ctx, req.Change)
}

// rpcError returns an error as a node returns it from an RPC. Errors in a Batch stream are part of its messages
// instead.
func rpcError(code codes.Code, e *kvdpb.Error) error {
	st, err := status.New(code, e.Message).WithDetails(e)
	if err != nil {
		panic("add the details of an error: " + strconv.Quote(err.Error()))
	}
	return st.Err()
}

func (n *fakeNode) Confirm(ctx context.Context, req *kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error) {
	if n.onConfirm == nil {
		return n.UnimplementedKVServer.Confirm(ctx, req)
	}
	return n.onConfirm(req)
}

// servePresent lets a watch that starts at its call begin after a revision.
func (n *fakeNode) servePresent(revision uint64) {
	n.onConfirm = func(*kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error) {
		return &kvdpb.ConfirmResponse{Present: revision}, nil
	}
	n.onRange = func(_ *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
		return stream.Send(&kvdpb.RangeResponse{Header: &kvdpb.ResponseHeader{}, Revision: revision})
	}
}
