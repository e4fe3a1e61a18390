// Package kvdtest runs a kvd cluster inside an application's tests:
//
//	c := kvdtest.Start(t).Client()
//
// The nodes are real: they listen on free loopback ports and store their data in a temporary directory. They serve the
// native API and the HTTP API without TLS or authentication; [Gateways] adds the others. Clusters are independent, so
// tests can run in parallel. To share one cluster among tests, call [Open] in TestMain.
package kvdtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
)

const (
	anyLoopbackPort = "127.0.0.1:0"
	startTimeout    = 5 * time.Minute // a busy host can take over a minute
	readyInterval   = 10 * time.Millisecond
)

// Option configures a cluster.
type Option func(*options)

type options struct {
	nodes    int
	shards   int
	gateways bool
	network  network // nil: TCP
}

// network replaces TCP, so that the tests of this package can run in virtual time.
type network interface {
	Listen(network, addr string) (net.Listener, error)
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// Nodes sets the number of nodes. The default is 1.
func Nodes(n int) Option { return func(o *options) { o.nodes = n } }

// Shards sets the number of shards. The default is [server.DefaultShards].
func Shards(n int) Option { return func(o *options) { o.shards = n } }

// Gateways makes each node serve the etcd, Consul and ZooKeeper APIs; see [Cluster.Addrs].
func Gateways() Option { return func(o *options) { o.gateways = true } }

// Cluster is a running in-process cluster. Its methods are safe for concurrent use. Nodes are indexed from 0, in the order
// of [Cluster.Endpoints], and methods panic if an index is out of range.
type Cluster struct {
	dir           string
	peerListeners []net.Listener
	configs       []server.Config // used for restarts; includes the ports that the first start chose
	client        *client.Client

	mu     sync.Mutex    // guards the fields below
	nodes  []*embed.Node // nil while stopped
	closed bool
}

// Addrs holds the addresses of a node, as HOST:PORT. They do not change when it restarts.
type Addrs struct {
	// Client serves the native API. HTTP serves the HTTP API, the dashboard and metrics.
	Client, HTTP string
	// Etcd, Consul and ZooKeeper are empty without the Gateways option.
	Etcd, Consul, ZooKeeper string
}

// Start starts a cluster, waits until it is ready, and closes it when the test finishes. It fails the test on error.
func Start(t testing.TB, opts ...Option) *Cluster {
	t.Helper()
	c, err := Open(t.Context(), opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Errorf("kvdtest: close cluster: %v", err)
		}
	})
	return c
}

// Open starts a cluster and waits up to five minutes until it is ready. ctx applies only to Open itself. The caller
// must close the cluster.
func Open(ctx context.Context, opts ...Option) (*Cluster, error) {
	o := options{nodes: 1, shards: server.DefaultShards}
	for _, opt := range opts {
		opt(&o)
	}
	if o.nodes < 1 {
		return nil, fmt.Errorf("kvdtest: Nodes(%d): must be at least 1", o.nodes)
	}
	if o.shards < 1 || o.shards > server.MaxShards {
		return nil, fmt.Errorf("kvdtest: Shards(%d): must be 1 to %d", o.shards, server.MaxShards)
	}

	dir, err := os.MkdirTemp("", "kvdtest-")
	if err != nil {
		return nil, fmt.Errorf("kvdtest: %w", err)
	}

	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	c := &Cluster{dir: dir}
	if err := c.start(ctx, o); err != nil {
		return nil, errors.Join(fmt.Errorf("kvdtest: %w", err), c.Close())
	}
	return c, nil
}

func (c *Cluster) start(ctx context.Context, opts options) (err error) {
	listen := server.Listen
	var dial func(context.Context, string) (net.Conn, error)
	if opts.network != nil {
		listen = opts.network.Listen
		dial = opts.network.Dial
	}

	// Each node needs all peer addresses up front. The listeners stay open, so that no other process can take the ports.
	peers := make(map[string]string)
	for i := range opts.nodes {
		l, err := listen("tcp", anyLoopbackPort)
		if err != nil {
			return err
		}
		c.peerListeners = append(c.peerListeners, l)
		peers[nodeName(i)] = l.Addr().String()
	}

	for i, peerListener := range c.peerListeners {
		name := nodeName(i)
		cfg := server.Config{
			Name:           name,
			DataDir:        filepath.Join(c.dir, name),
			InitialCluster: peers,
			Shards:         opts.shards,
			ListenClient:   anyLoopbackPort,
			ListenHTTP:     anyLoopbackPort,
			ListenPeer:     peers[name],
			Dial:           dial,
			Insecure:       opts.network != nil, // only TCP addresses count as loopback
			Listen: func(network, addr string) (net.Listener, error) {
				if addr == peers[name] {
					return peerListener, nil
				}
				return listen(network, addr)
			},
		}
		if opts.gateways {
			cfg.ListenEtcd = anyLoopbackPort
			cfg.ListenConsul = anyLoopbackPort
			cfg.ListenZooKeeper = anyLoopbackPort
		}

		node, err := embed.Open(ctx, cfg)
		if err != nil {
			return fmt.Errorf("start node %s: %w", name, err)
		}
		c.nodes = append(c.nodes, node)
		cfg.Listen = listen
		c.configs = append(c.configs, withPortsOf(node, cfg))
	}

	for _, node := range c.nodes {
		if err := waitUntilReady(ctx, node); err != nil {
			return fmt.Errorf("node %s is not ready: %w", node.Name(), err)
		}
	}

	c.client, err = client.New(client.Config{Endpoints: c.Endpoints(), Dial: dial})
	return err
}

// withPortsOf returns a configuration that reopens the ports of node.
func withPortsOf(node *embed.Node, cfg server.Config) server.Config {
	cfg.ListenClient = node.ClientAddr()
	cfg.ListenHTTP = node.HTTPAddr()
	cfg.ListenEtcd = strings.Join(node.EtcdAddrs(), ",")
	cfg.ListenConsul = node.ConsulAddr()
	cfg.ListenZooKeeper = node.ZooKeeperAddr()
	return cfg
}

func nodeName(i int) string { return fmt.Sprintf("n%d", i+1) }

func waitUntilReady(ctx context.Context, node *embed.Node) error {
	for node.Ready() != nil {
		select {
		case <-time.After(readyInterval):
		case <-node.Done():
			return node.Err()
		case <-ctx.Done():
			return errors.Join(node.Ready(), ctx.Err())
		}
	}
	return nil
}

// Client returns a shared client, which is closed with the cluster.
func (c *Cluster) Client() *client.Client { return c.client }

// Endpoints returns the client addresses of the nodes, for applications that create their own client.
func (c *Cluster) Endpoints() []string {
	addrs := make([]string, len(c.configs))
	for i := range addrs {
		addrs[i] = c.Addrs(i).Client
	}
	return addrs
}

// Addrs returns the addresses of node i, even while it is stopped.
func (c *Cluster) Addrs(i int) Addrs {
	cfg := &c.configs[i]
	return Addrs{
		Client:    cfg.ListenClient,
		HTTP:      cfg.ListenHTTP,
		Etcd:      cfg.ListenEtcd,
		Consul:    cfg.ListenConsul,
		ZooKeeper: cfg.ListenZooKeeper,
	}
}

// StopNode shuts node i down gracefully and keeps its data. It does nothing if the node is already stopped.
func (c *Cluster) StopNode(ctx context.Context, i int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.stopLocked(ctx, i)
}

func (c *Cluster) stopLocked(ctx context.Context, i int) error {
	node := c.nodes[i]
	if node == nil {
		return nil
	}
	c.nodes[i] = nil
	return node.Close(ctx)
}

// RestartNode stops node i if it is running, and starts it with the same data and addresses. It returns once the node
// accepts connections, without waiting for a quorum, which may need other stopped nodes. It fails with a
// [server.PortError] if another socket has taken one of the ports in the meantime.
func (c *Cluster) RestartNode(ctx context.Context, i int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return fmt.Errorf("kvdtest: restart node %s: the cluster is closed", nodeName(i))
	}
	if err := c.stopLocked(ctx, i); err != nil {
		return err
	}

	node, err := embed.Open(ctx, c.configs[i])
	if err != nil {
		return fmt.Errorf("kvdtest: restart node %s: %w", nodeName(i), err)
	}
	c.nodes[i] = node
	return nil
}

// Close stops the cluster and deletes its data.
func (c *Cluster) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true

	var clientErr error
	if c.client != nil {
		clientErr = c.client.Close()
	}

	// Gateways need a quorum to drain, so all of them close before any node.
	running := slices.DeleteFunc(slices.Clone(c.nodes), func(node *embed.Node) bool { return node == nil })
	var draining sync.WaitGroup
	for _, node := range running {
		draining.Go(node.CloseGateways)
	}
	draining.Wait()

	var closing errgroup.Group
	for _, node := range running {
		closing.Go(func() error { return node.Close(context.Background()) })
	}
	// After a failed start, some listeners have no node to close them.
	for _, l := range c.peerListeners[len(c.nodes):] {
		l.Close()
	}
	return errors.Join(clientErr, closing.Wait(), os.RemoveAll(c.dir))
}
