package server_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// testTiming lets a single node elect itself immediately. Several nodes need virtual time, because a leader would lose
// its shard whenever the host is busy.
var testTiming = shard.Timing{
	Silence:     25 * time.Millisecond,
	Heartbeat:   300 * time.Millisecond,
	Election:    300 * time.Millisecond,
	LeaderLease: 25 * time.Millisecond,
	Commit:      50 * time.Millisecond,
}

// cluster is a set of nodes in this process, on loopback or in memory.
type cluster struct {
	t      *testing.T
	dir    string
	peers  map[string]string
	nodes  map[string]*server.Node
	memory *memnet.Host // nil on loopback

	mu        sync.Mutex // guards heldPorts
	heldPorts map[string]net.Listener
}

// startCluster starts n nodes with two shards and waits until all are ready. Several nodes use a network in memory, and the
// test must run in virtual time.
func startCluster(t *testing.T, n int) *cluster {
	t.Helper()
	return newCluster(t, n).startAll()
}

func (c *cluster) startAll() *cluster {
	c.t.Helper()
	for name := range c.peers {
		c.start(name)
	}
	c.waitReady()
	return c
}

// newCluster is startCluster without starting the nodes.
func newCluster(t *testing.T, n int) *cluster {
	t.Helper()
	return newClusterOn(t, n, n > 1 /* inMemory */)
}

func newClusterOn(t *testing.T, n int, inMemory bool) *cluster {
	t.Helper()
	c := &cluster{
		t:         t,
		dir:       t.TempDir(),
		peers:     map[string]string{},
		nodes:     map[string]*server.Node{},
		heldPorts: map[string]net.Listener{},
	}

	host := "127.0.0.1"
	if inMemory {
		c.memory = memnet.New().Host(host)
	} else {
		host = loopback.Host(t) // nodes that start again listen at their old peer ports
	}
	for i := range n {
		// The nodes need each other's peer ports, so open these now.
		ln, err := c.listenOnHeldPort("tcp", host+":0")
		if err != nil {
			t.Fatal(err)
		}
		c.heldPorts[ln.Addr().String()] = ln
		c.peers[fmt.Sprintf("n%d", i+1)] = ln.Addr().String()
	}
	t.Cleanup(c.stopAll)
	return c
}

func (c *cluster) config(name string) server.Config {
	cfg := server.Config{
		Name:           name,
		DataDir:        filepath.Join(c.dir, name),
		ListenClient:   "127.0.0.1:0",
		ListenHTTP:     "127.0.0.1:0",
		ListenPeer:     c.peers[name],
		InitialCluster: c.peers,
		Shards:         2,
		Timing:         testTiming,
		MaxMemory:      4 << 30, // the default would follow the heap limit of the tests
		Version:        "test",
		Listen:         c.listenOnHeldPort,
	}
	if c.memory != nil {
		cfg.Timing = shard.DefaultTiming
		cfg.Dial = c.memory.Dial
		cfg.Insecure = true // addresses in memory do not count as loopback
	}
	return cfg
}

func (c *cluster) listenOnHeldPort(network, addr string) (net.Listener, error) {
	c.mu.Lock()
	ln, ok := c.heldPorts[addr]
	delete(c.heldPorts, addr)
	c.mu.Unlock()
	if ok {
		return ln, nil
	}
	if c.memory != nil {
		return c.memory.Listen(network, addr)
	}
	return net.Listen(network, addr)
}

func (c *cluster) start(name string) *server.Node {
	c.t.Helper()
	n := openNodeWithoutCleanup(c.t, c.config(name))
	c.nodes[name] = n
	return n
}

func (c *cluster) stop(name string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), poll.Timeout())
	defer cancel()
	if err := c.nodes[name].Close(ctx); err != nil {
		c.t.Errorf("close %s: %v", name, err)
	}
	delete(c.nodes, name)
}

func (c *cluster) stopAll() {
	for name := range maps.Clone(c.nodes) {
		c.stop(name)
	}
	for _, ln := range c.heldPorts {
		ln.Close()
	}
}

// eventually calls f until it returns nil.
func eventually(t *testing.T, f func() error) {
	t.Helper()
	poll.Eventually(t, poll.Timeout(), 10*time.Millisecond, f)
}

func (c *cluster) waitReady() {
	c.t.Helper()
	for name, n := range c.nodes {
		eventually(c.t, func() error {
			if err := n.Ready(); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			return nil
		})
	}
}

// dial connects to a node with plain gRPC, like a client that is not ours.
func dial(t *testing.T, addr string, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(addr, append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{}), grpc.MaxCallRecvMsgSize(server.MaxMessageBytes)))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// dial connects to the client port of a node.
func (c *cluster) dial(name string) *grpc.ClientConn {
	addr := c.nodes[name].ClientAddr()
	if c.memory != nil {
		return dial(c.t, "passthrough:///"+addr, grpc.WithContextDialer(c.memory.Dial))
	}
	return dial(c.t, addr)
}

func (c *cluster) kvClient(name string) kvdpb.KVClient {
	return kvdpb.NewKVClient(c.dial(name))
}

// kvClients returns a client of each node.
func (c *cluster) kvClients() map[string]kvdpb.KVClient {
	clients := map[string]kvdpb.KVClient{}
	for name := range c.nodes {
		clients[name] = c.kvClient(name)
	}
	return clients
}

func (c *cluster) clusterClient(name string) kvdpb.ClusterClient {
	return kvdpb.NewClusterClient(c.dial(name))
}

// testContext returns a context with the deadline for a single call of a test.
func testContext(t *testing.T) context.Context {
	return poll.Context(t)
}

// errorDetail returns the kvdpb.Error of a failed call, or nil.
func errorDetail(err error) *kvdpb.Error {
	for _, d := range status.Convert(err).Details() {
		if e, ok := d.(*kvdpb.Error); ok {
			return e
		}
	}
	return nil
}

// wantReason checks that a call failed for a reason.
func wantReason(t *testing.T, err error, want kvdpb.Reason) *kvdpb.Error {
	t.Helper()
	if err == nil {
		t.Fatalf("no error, want %v", want)
	}
	e := errorDetail(err)
	if e == nil {
		t.Fatalf("%v has no detail, want %v", err, want)
	}
	if e.Reason != want || e.Message == "" {
		t.Fatalf("got %v (%s), want %v", e.Reason, e.Message, want)
	}
	if e.Course != want.Course() { // clients that do not know the reason rely on this
		t.Errorf("%v comes with the course %v, want %v", want, e.Course, want.Course())
	}
	return e
}

// wantNotLeader checks that a node rejected a request because it is not the leader. It returns an error if the node has
// just lost leadership, and does not know the new leader yet.
func wantNotLeader(t *testing.T, err error) (*kvdpb.Error, error) {
	t.Helper()
	if errorDetail(err).GetReason() == kvdpb.Reason_REASON_UNAVAILABLE {
		return nil, err
	}
	return wantReason(t, err, kvdpb.Reason_REASON_NOT_LEADER), nil
}

var errNotYet = errors.New("not yet")
