package etcdapi

import (
	"context"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/gateway/etcd"
	"github.com/kvd-io/kvd/test/harness/singlenode"
	"github.com/kvd-io/kvd/test/integration/sim"
)

const (
	anyAddr = "127.0.0.1:0"
	// readyWait is how long a node may take until it serves.
	readyWait = time.Minute
)

// Options describe a node. The zero value has four shards, and one port for the default keyspace.
type Options struct {
	Shards      int
	ChangeNode  func(*server.Config) // changes the settings of the node
	ChangePorts func(*etcd.Config)   // changes the settings of its ports for etcd's clients
}

// Node is a node in the test process, and a connection to its first port for etcd's clients.
type Node struct {
	*Conn
	Kvd      *server.Node
	Endpoint string       // for kvd's clients
	EtcdAddr string       // for etcd's clients
	HTTP     *http.Client // reaches EtcdAddr
}

// Start starts a node that ends with the test, and connects to it.
func Start(t testing.TB, o Options) *Node {
	t.Helper()
	node, ports := startNode(t, o)
	return &Node{Conn: Dial(t, ports[0].addr), Kvd: node, Endpoint: node.ClientAddr(), EtcdAddr: ports[0].addr, HTTP: http.DefaultClient}
}

// runInVirtualTime runs a test that waits for long, or depends on timing. Its node has the default ports alone, and
// no client of kvd itself.
func runInVirtualTime(t *testing.T, test func(t *testing.T, n *Node)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{Nodes: 1, Etcd: true})
		defer c.Close()
		c.WaitReady(readyWait, c.Names()...)
		conn := c.ConnectEtcd("app")[0]
		dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return c.Net.Host("app").Dial(ctx, addr) }
		test(t, &Node{
			Conn:     &Conn{conn},
			EtcdAddr: net.JoinHostPort(c.Names()[0], sim.EtcdPort),
			HTTP:     &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}},
		})
	})
}

// Client returns a client of kvd itself, which is closed when the test ends.
func (n *Node) Client(t testing.TB) *client.Client {
	t.Helper()
	return kvdClient(t, client.Config{Endpoints: []string{n.Endpoint}})
}

func kvdClient(t testing.TB, cfg client.Config) *client.Client {
	t.Helper()
	c, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Errorf("close the client: %v", err)
		}
	})
	return c
}

// etcdPort is a port for etcd's clients.
type etcdPort struct {
	*etcd.Server
	addr string
}

// startNode starts a node, and serves its ports for etcd's clients as kvd start does.
func startNode(t testing.TB, o Options) (node *server.Node, ports []etcdPort) {
	t.Helper()
	cfg := server.Config{
		DataDir: t.TempDir(), ListenClient: anyAddr, ListenPeer: anyAddr, ListenHTTP: anyAddr, ListenEtcd: anyAddr,
		Shards: o.Shards, Timing: singlenode.Timing,
	}
	if cfg.Shards == 0 {
		cfg.Shards = 4
	}
	if o.ChangeNode != nil {
		o.ChangeNode(&cfg)
	}
	node, err := server.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := node.Close(context.WithoutCancel(t.Context())); err != nil {
			t.Errorf("close the node: %v", err)
		}
	})
	for deadline := time.Now().Add(readyWait); node.Ready() != nil; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("the node is not ready: %v", node.Ready())
		}
	}
	for _, listener := range node.EtcdPorts() {
		gateway := etcd.Config{
			Listener: listener, Options: listener.Options, Keyspace: listener.Space, Node: node, Endpoints: []string{node.ClientAddr()},
			Budget: node.Memory(),
		}
		if o.ChangePorts != nil {
			o.ChangePorts(&gateway)
		}
		s, err := etcd.Open(gateway)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := s.Close(); err != nil {
				t.Errorf("close the port for etcd's clients: %v", err)
			}
		})
		ports = append(ports, etcdPort{s, listener.Addr().String()})
	}
	return node, ports
}
