package etcdapi

import (
	"cmp"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/harness/testnode"
	"github.com/kvd-io/kvd/test/integration/sim"
)

const (
	anyAddr = testnode.AnyPort
	// readyWait is how long a node may take until it serves.
	readyWait = time.Minute
)

// Options describe a node. The zero value has four shards, and one port for the default keyspace.
type Options struct {
	Shards     int
	ChangeNode func(*server.Config) // changes the settings of the node
}

// Node is a node in the test process, and a connection to its first port for etcd's clients.
type Node struct {
	*Conn
	Kvd      *embed.Node
	Endpoint string       // address of the kvd client port
	EtcdAddr string       // address of the etcd port
	HTTP     *http.Client // reaches EtcdAddr
}

// Start starts a node that ends with the test, and connects to it.
func Start(t testing.TB, o Options) *Node {
	t.Helper()
	node := startNode(t, o)
	return &Node{Conn: Dial(t, node.EtcdAddrs()[0]), Kvd: node, Endpoint: node.ClientAddr(), EtcdAddr: node.EtcdAddrs()[0], HTTP: http.DefaultClient}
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
		test(t, &Node{
			Conn:     &Conn{conn},
			EtcdAddr: net.JoinHostPort(c.Names()[0], sim.EtcdPort),
			HTTP:     c.HTTPClient("app"),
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

// startNode starts a node and waits until it is ready.
func startNode(t testing.TB, o Options) *embed.Node {
	t.Helper()
	cfg := testnode.Config(t)
	cfg.ListenEtcd = anyAddr
	cfg.Shards = cmp.Or(o.Shards, 4)
	if o.ChangeNode != nil {
		o.ChangeNode(&cfg)
	}
	return testnode.Start(t, cfg)
}
