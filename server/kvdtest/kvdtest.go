// Package kvdtest runs a kvd cluster inside an application's tests:
//
//	c := kvdtest.Start(t).Client()
//
// The nodes are real: they listen on free loopback ports and store their data in a temporary directory. They serve the
// native API without TLS or authentication, and do not run the gateways. Clusters are independent, so tests can run in
// parallel. To share one cluster among tests, call [Open] in TestMain.
package kvdtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
)

const (
	anyLoopbackPort = "127.0.0.1:0"
	startTimeout    = time.Minute
	readyInterval   = 10 * time.Millisecond
)

// Option configures a cluster.
type Option func(*options)

type options struct{ nodes, shards int }

// Nodes sets the number of nodes. The default is 1.
func Nodes(n int) Option { return func(o *options) { o.nodes = n } }

// Shards sets the number of shards. The default is [server.DefaultShards].
func Shards(n int) Option { return func(o *options) { o.shards = n } }

// Cluster is a running in-process cluster.
type Cluster struct {
	dir           string
	peerListeners []net.Listener
	nodes         []*server.Node
	client        *client.Client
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

// Open starts a cluster and waits up to a minute until it is ready. ctx applies only to Open itself. The caller must
// close the cluster.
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

func (c *Cluster) start(ctx context.Context, o options) (err error) {
	// Each node needs all peer addresses up front. The listeners stay open, so that no other process can take the ports.
	peers := make(map[string]string)
	for i := range o.nodes {
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", anyLoopbackPort)
		if err != nil {
			return err
		}
		c.peerListeners = append(c.peerListeners, l)
		peers[nodeName(i)] = l.Addr().String()
	}
	for i, peerListener := range c.peerListeners {
		name := nodeName(i)
		node, err := server.Open(ctx, server.Config{
			Name:           name,
			DataDir:        filepath.Join(c.dir, name),
			InitialCluster: peers,
			Shards:         o.shards,
			ListenClient:   anyLoopbackPort,
			ListenHTTP:     anyLoopbackPort,
			ListenPeer:     peers[name],
			Listen: func(network, addr string) (net.Listener, error) {
				if addr == peers[name] {
					return peerListener, nil
				}
				return new(net.ListenConfig).Listen(ctx, network, addr)
			},
		})
		if err != nil {
			return fmt.Errorf("start node %s: %w", name, err)
		}
		c.nodes = append(c.nodes, node)
	}
	for _, node := range c.nodes {
		if err := waitUntilReady(ctx, node); err != nil {
			return fmt.Errorf("node %s is not ready: %w", node.Name(), err)
		}
	}
	c.client, err = client.New(client.Config{Endpoints: c.Endpoints()})
	return err
}

func nodeName(i int) string { return fmt.Sprintf("n%d", i+1) }

func waitUntilReady(ctx context.Context, node *server.Node) error {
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
	addrs := make([]string, len(c.nodes))
	for i, node := range c.nodes {
		addrs[i] = node.ClientAddr()
	}
	return addrs
}

// Close stops the cluster and deletes its data.
func (c *Cluster) Close() error {
	var clientErr error
	if c.client != nil {
		clientErr = c.client.Close()
	}
	var closing errgroup.Group
	for _, node := range c.nodes {
		closing.Go(func() error { return node.Close(context.Background()) })
	}
	// After a failed start, some listeners have no node to close them.
	for _, l := range c.peerListeners[len(c.nodes):] {
		l.Close()
	}
	return errors.Join(clientErr, closing.Wait(), os.RemoveAll(c.dir))
}
