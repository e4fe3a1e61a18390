package client_test

import (
	"context"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// faultCounts says how many of a thousand messages have each fault.
type faultCounts struct {
	loseRequest int // the request does not reach the node
	loseReply   int // the node executes the request, but its response is lost
	delay       int // the request arrives late, perhaps after the client has retried it
	duplicate   int // the request arrives a second time, perhaps at another node, unless it was rejected
	cutStream   int // the stream breaks after the node has executed the request
}

const (
	maxDelay          = 3 * time.Second
	maxDuplicateDelay = 20 * time.Second // the latest time at which the duplicate arrives
)

// proxies has a proxy for each node, which forwards the clients' calls and injects faults. Networks and NAT devices may
// cause the same ones.
type proxies struct {
	cluster *sim.Cluster
	nodes   map[string]*grpc.ClientConn
	servers []*grpc.Server
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	// rejectsTxns makes range deletes proceed in batches, as if they had too many keys. It must be set before the delete.
	rejectsTxns bool

	mu          sync.Mutex // guards the fields below
	rng         *rand.Rand
	perThousand faultCounts
	injected    faultCounts // how often each fault has happened
}

var errTooManyKeys = rpcError(codes.InvalidArgument, &kvdpb.Error{Reason: kvdpb.Reason_REASON_TOO_MANY_KEYS})

const proxyPrefix = "proxy-"

// proxyOf returns the host name of a node's proxy.
func proxyOf(node string) string { return proxyPrefix + node }

func startProxies(t *testing.T, c *sim.Cluster, seed uint64) *proxies {
	t.Helper()
	p := &proxies{cluster: c, nodes: map[string]*grpc.ClientConn{}, rng: rand.New(rand.NewPCG(seed, 1))}
	p.ctx, p.cancel = context.WithCancel(t.Context())
	for _, node := range c.Names() {
		host := c.Net.Host(proxyOf(node))
		conn, err := grpc.NewClient("passthrough:///"+clientAddr(node),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(host.Dial),
			grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{})))
		if err != nil {
			t.Fatal(err)
		}
		p.nodes[node] = conn

		l, err := host.Listen("tcp", net.JoinHostPort(proxyOf(node), sim.ClientPort))
		if err != nil {
			t.Fatal(err)
		}
		s := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}), grpc.WaitForHandlers(true))
		f := &forwarder{proxies: p, node: node}
		kvdpb.RegisterKVServer(s, f)
		kvdpb.RegisterClusterServer(s, forwardCluster{forwarder: f})
		kvdpb.RegisterLeaseServer(s, forwardLease{node: kvdpb.NewLeaseClient(conn)})
		healthpb.RegisterHealthServer(s, forwardHealth{forwarder: f})
		p.servers = append(p.servers, s)
		p.running.Go(func() { _ = s.Serve(l) })
	}
	return p
}

func (p *proxies) close() {
	p.cancel()
	for _, s := range p.servers {
		s.Stop()
	}
	for _, conn := range p.nodes {
		_ = conn.Close()
	}
	p.running.Wait()
}

// connect returns a client that calls the nodes through their proxies.
func (p *proxies) connect(t *testing.T, host string, cfg client.Config) (cl *client.Client, done func()) {
	t.Helper()
	dial := p.cluster.Net.Host(host).Dial
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) { return dial(ctx, proxyPrefix+addr) }
	return connect(t, p.cluster, cfg)
}

func (p *proxies) setFaults(f faultCounts) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.perThousand = f
}

func (p *proxies) injectedFaults() faultCounts {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.injected
}

// messageFaults says which faults happen to one message.
type messageFaults struct {
	loseRequest, loseReply, cutStream bool
	delay                             time.Duration
	duplicateNode                     string // receives the duplicate
	duplicateAfter                    time.Duration
}

// drawMessageFaults chooses the faults for the next message at random.
func (p *proxies) drawMessageFaults() (f messageFaults) {
	p.mu.Lock()
	defer p.mu.Unlock()

	hit := func(perMille int, done *int) bool {
		if p.rng.IntN(1000) >= perMille {
			return false
		}
		*done++
		return true
	}

	f.loseRequest = hit(p.perThousand.loseRequest, &p.injected.loseRequest)
	f.loseReply = hit(p.perThousand.loseReply, &p.injected.loseReply)
	f.cutStream = hit(p.perThousand.cutStream, &p.injected.cutStream)
	if hit(p.perThousand.delay, &p.injected.delay) {
		f.delay = time.Duration(p.rng.Int64N(int64(maxDelay)))
	}
	if hit(p.perThousand.duplicate, &p.injected.duplicate) {
		names := p.cluster.Names()
		f.duplicateNode = names[p.rng.IntN(len(names))]
		f.duplicateAfter = time.Duration(p.rng.Int64N(int64(maxDuplicateDelay)))
	}
	return f
}

// runAfter waits for the time d, and then calls the function `do`, unless the proxies are closed first.
func (p *proxies) runAfter(d time.Duration, do func(context.Context)) {
	p.running.Go(func() {
		timer := time.NewTimer(d)
		defer timer.Stop()
		select {
		case <-timer.C:
			ctx, cancel := context.WithTimeout(p.ctx, maxDelay)
			defer cancel()
			do(ctx)
		case <-p.ctx.Done():
		}
	})
}

// forwarder is the proxy of one node.
type forwarder struct {
	kvdpb.UnimplementedKVServer
	proxies *proxies
	node    string
}

func (f *forwarder) kvClient() kvdpb.KVClient { return kvdpb.NewKVClient(f.proxies.nodes[f.node]) }

var errCut = status.Error(codes.Unavailable, "cut by the test")

// forward forwards a call, and injects the faults that drawMessageFaults has chosen for it.
func forward[Req, Resp any](
	f *forwarder, ctx context.Context, req Req, call func(kvdpb.KVClient, context.Context, Req, ...grpc.CallOption) (Resp, error),
) (Resp, error) {
	var none Resp
	fate := f.proxies.drawMessageFaults()
	duplicate := func() {
		if fate.duplicateNode != "" {
			f.proxies.runAfter(fate.duplicateAfter, func(ctx context.Context) {
				_, _ = call(kvdpb.NewKVClient(f.proxies.nodes[fate.duplicateNode]), ctx, req)
			})
		}
	}

	if fate.loseRequest || fate.loseReply || fate.cutStream { // the client gets no response
		duplicate()
	}
	if fate.loseRequest {
		return none, loseMessage(ctx, req)
	}
	if fate.delay > 0 {
		time.Sleep(fate.delay)
		// The client may have given up, but a delayed message still arrives.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(f.proxies.ctx, maxDelay)
		defer cancel()
	}

	resp, err := call(f.kvClient(), ctx, req)
	switch {
	case fate.cutStream:
		return none, errCut
	case fate.loseReply:
		return none, loseMessage(ctx, req)
	}
	if !isRejected(resp, err) {
		duplicate()
	}
	return resp, err
}

// loseMessage acts like a network that has lost a message: it waits, and then returns the error that the client would
// get. A client notices by itself that a message of a Batch stream was lost. A single RPC ends with an error after a
// while, because HTTP/2 loses it only together with its connection.
func loseMessage(ctx context.Context, req any) error {
	var broken <-chan time.Time
	if _, ok := req.(*kvdpb.BatchRequest); !ok {
		broken = time.After(maxDelay)
	}
	select {
	case <-broken:
		return errCut
	case <-ctx.Done():
		return ctx.Err()
	}
}

// isRejected reports whether a node has responded that it did nothing. A rejected request has no duplicate: the network
// copies no messages, so duplicates only come from a client that got no response.
func isRejected(resp any, err error) bool {
	if len(status.Convert(err).Details()) > 0 {
		return true
	}
	batch, ok := resp.(*kvdpb.BatchResponse)
	return ok && batch.GetError() != nil
}

func (f *forwarder) Put(ctx context.Context, req *kvdpb.PutRequest) (*kvdpb.PutResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Put)
}

func (f *forwarder) Get(ctx context.Context, req *kvdpb.GetRequest) (*kvdpb.GetResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Get)
}

func (f *forwarder) Delete(ctx context.Context, req *kvdpb.DeleteRequest) (*kvdpb.DeleteResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Delete)
}

func (f *forwarder) DeleteRange(ctx context.Context, req *kvdpb.DeleteRangeRequest) (*kvdpb.DeleteRangeResponse, error) {
	if req.UpToRevision == 1 { // it deletes nothing, and only finds the cutoff for the batches
		return kvdpb.NewKVClient(f.proxies.nodes[f.node]).DeleteRange(ctx, req)
	}
	return forward(f, ctx, req, kvdpb.KVClient.DeleteRange)
}

func (f *forwarder) Txn(ctx context.Context, req *kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) {
	if f.proxies.rejectsTxns {
		return nil, errTooManyKeys
	}
	return forward(f, ctx, req, kvdpb.KVClient.Txn)
}

func (f *forwarder) Settle(ctx context.Context, req *kvdpb.SettleRequest) (*kvdpb.SettleResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Settle)
}

func (f *forwarder) Hold(ctx context.Context, req *kvdpb.HoldRequest) (*kvdpb.HoldResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Hold)
}

func (f *forwarder) Compact(ctx context.Context, req *kvdpb.CompactRequest) (*kvdpb.CompactResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Compact)
}

func (f *forwarder) History(ctx context.Context, req *kvdpb.HistoryRequest) (*kvdpb.HistoryResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.History)
}

func (f *forwarder) Confirm(ctx context.Context, req *kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error) {
	return forward(f, ctx, req, kvdpb.KVClient.Confirm)
}

func (f *forwarder) Range(req *kvdpb.RangeRequest, downstream grpc.ServerStreamingServer[kvdpb.RangeResponse]) error {
	upstream, err := f.kvClient().Range(downstream.Context(), req)
	for err == nil {
		var resp *kvdpb.RangeResponse
		resp, err = upstream.Recv()
		if err == nil {
			if f.proxies.drawMessageFaults().cutStream {
				return errCut
			}
			err = downstream.Send(resp)
		}
	}
	return ignoreEOF(err)
}

// Batch forwards each message in a stream of its own, so that other faults can happen to each.
func (f *forwarder) Batch(downstream grpc.BidiStreamingServer[kvdpb.BatchRequest, kvdpb.BatchResponse]) error {
	ctx, cut := context.WithCancel(downstream.Context())
	defer cut()

	responses := make(chan *kvdpb.BatchResponse)
	reader := make(chan error, 1)
	f.proxies.running.Go(func() {
		var work sync.WaitGroup
		defer work.Wait() // delayed messages still arrive after the stream has ended
		for {
			req, err := downstream.Recv()
			if err != nil {
				reader <- err
				return
			}

			work.Go(func() {
				resp, err := forward(f, ctx, req, sendBatchMessage)
				if err != nil {
					if ctx.Err() == nil {
						cut()
					}
					return
				}
				select {
				case responses <- resp:
				case <-ctx.Done():
				}
			})
		}
	})

	var err error
	for err == nil {
		select {
		case resp := <-responses:
			err = downstream.Send(resp)
		case err = <-reader:
		case <-ctx.Done():
			err = errCut
		}
	}
	return ignoreEOF(err)
}

// sendBatchMessage sends one message in a new stream, and returns the response.
func sendBatchMessage(kv kvdpb.KVClient, ctx context.Context, req *kvdpb.BatchRequest, _ ...grpc.CallOption) (*kvdpb.BatchResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := kv.Batch(ctx)
	if err != nil {
		return nil, err
	}
	if err := stream.Send(req); err != nil {
		return nil, err
	}
	return stream.Recv()
}

// ignoreEOF returns nil for io.EOF, which has the code Unknown.
func ignoreEOF(err error) error {
	if status.Code(err) == codes.Unknown {
		return nil
	}
	return err
}

// forwardCluster forwards calls without injecting faults, and so does forwardHealth.
type forwardCluster struct {
	kvdpb.UnimplementedClusterServer
	forwarder *forwarder
}

func (s forwardCluster) GetMap(ctx context.Context, req *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	resp, err := kvdpb.NewClusterClient(s.forwarder.proxies.nodes[s.forwarder.node]).GetMap(ctx, req)
	return resp, err
}

func (s forwardCluster) NodeStatus(ctx context.Context, req *kvdpb.NodeStatusRequest) (*kvdpb.NodeStatusResponse, error) {
	return kvdpb.NewClusterClient(s.forwarder.proxies.nodes[s.forwarder.node]).NodeStatus(ctx, req)
}

type forwardHealth struct {
	healthpb.UnimplementedHealthServer
	forwarder *forwarder
}

func (s forwardHealth) Check(ctx context.Context, req *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	return healthpb.NewHealthClient(s.forwarder.proxies.nodes[s.forwarder.node]).Check(ctx, req)
}

// forwardLease forwards grants and revocations without faults.
type forwardLease struct {
	kvdpb.UnimplementedLeaseServer
	node kvdpb.LeaseClient
}

func (f forwardLease) Grant(ctx context.Context, req *kvdpb.LeaseGrantRequest) (*kvdpb.LeaseGrantResponse, error) {
	return f.node.Grant(ctx, req)
}

func (f forwardLease) Revoke(ctx context.Context, req *kvdpb.LeaseRevokeRequest) (*kvdpb.LeaseRevokeResponse, error) {
	return f.node.Revoke(ctx, req)
}
