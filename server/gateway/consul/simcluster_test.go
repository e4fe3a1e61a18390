package consul

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// simCluster is a cluster in virtual time, with a gateway on each node.
type simCluster struct {
	*sim.Cluster
	gateways map[string]*simGateway
	// Gateways on the initial leader of the datacenter's shard, and on another node.
	leader, follower *simGateway
}

// simGateway is the Node and the prober of its server, so that tests can inject faults into both.
type simGateway struct {
	Node
	t      *testing.T
	server *Server

	sendDelay     atomic.Int64           // before each write to a client port, in nanoseconds
	receiveDelay  atomic.Int64           // after each read from a client port, in nanoseconds
	probesHang    atomic.Bool            // otherwise they pass, without opening a connection
	duringCluster atomic.Pointer[func()] // runs once, in the next call of Cluster
}

func withSimCluster(t *testing.T, cfg sim.Config, test func(t *testing.T, c *simCluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		cfg.Shards = 1
		cfg.Latency = time.Millisecond
		c := &simCluster{Cluster: sim.Start(t, cfg), gateways: make(map[string]*simGateway)}
		defer c.Close()
		for _, name := range c.Names()[len(c.Names())-cfg.Joiners:] {
			c.StartNode(name)
		}
		c.WaitReady(time.Minute, c.Names()...)

		for _, name := range c.Names() {
			defer c.openGateway(t, name).Close()
		}
		time.Sleep(15 * time.Second)

		leader := c.Node("n1").Leader(string(layoutOf(DefaultDatacenter)))
		c.leader = c.gateways[leader]
		for _, name := range c.NamesExcept(leader) {
			c.follower = c.gateways[name]
		}
		test(t, c)
	})
}

func (c *simCluster) openGateway(t *testing.T, name string) *Server {
	t.Helper()
	g := &simGateway{Node: c.Node(name), t: t}
	s, err := Open(Config{Node: g, NoChecks: true, Client: client.Config{Endpoints: []string{c.Node(name).ClientAddr()}}})
	if err != nil {
		t.Fatal(err)
	}
	s.prober = g
	g.server = s
	c.gateways[name] = g
	return s
}

func (g *simGateway) Cluster(ctx context.Context) (*kvdpb.ClusterState, error) {
	if during := g.duringCluster.Swap(nil); during != nil {
		(*during)()
	}
	return g.Node.Cluster(ctx)
}

func (g *simGateway) Call(ctx context.Context, _ string, _ *probe.Target) (probe.Status, string) {
	if !g.probesHang.Load() {
		return probe.Passing, "success"
	}
	ctx, cancel := context.WithTimeout(ctx, probe.DefaultTimeout)
	defer cancel()
	<-ctx.Done()
	return probe.Critical, "timeout"
}

func (g *simGateway) DialClient(ctx context.Context, addr string, asNode bool) (net.Conn, error) {
	conn, err := g.Node.DialClient(ctx, addr, asNode)
	if err != nil {
		return nil, err
	}
	return delayedConn{conn, g}, nil
}

type delayedConn struct {
	net.Conn
	gateway *simGateway
}

func (c delayedConn) Write(data []byte) (int, error) {
	time.Sleep(time.Duration(c.gateway.sendDelay.Load()))
	return c.Conn.Write(data)
}

func (c delayedConn) Read(data []byte) (int, error) {
	n, err := c.Conn.Read(data)
	time.Sleep(time.Duration(c.gateway.receiveDelay.Load()))
	return n, err
}

// request sends a request from the node's own host.
func (g *simGateway) request(ctx context.Context, method, path, body string) *httptest.ResponseRecorder {
	r := httptest.NewRequestWithContext(ctx, method, "/v1/"+path, strings.NewReader(body))
	r.RemoteAddr = "127.0.0.1:50000"
	w := httptest.NewRecorder()
	g.server.ServeHTTP(w, r)
	return w
}

func (g *simGateway) succeed(method, path, body string) string {
	g.t.Helper()
	w := g.request(g.t.Context(), method, path, body)
	if w.Code != http.StatusOK {
		g.t.Errorf("%s %s: got %d %s, want 200", method, path, w.Code, w.Body)
	}
	return strings.TrimSpace(w.Body.String())
}

func (g *simGateway) put(path, body string) string {
	g.t.Helper()
	return g.succeed(http.MethodPut, path, body)
}

func (g *simGateway) shows(path, text string) bool {
	g.t.Helper()
	return strings.Contains(g.succeed(http.MethodGet, path, ""), text)
}

// interleave runs two requests concurrently 40 times, starting the second between 8 ms before and 12 ms after the first.
// prepare returns the requests of a round, and the check of their results.
func interleave(prepare func(round int) (first, second, check func())) {
	for round := range 40 {
		first, second, check := prepare(round)
		done := make(chan struct{})
		time.AfterFunc(time.Duration(round)*500*time.Microsecond, func() {
			defer close(done)
			second()
		})
		time.Sleep(8 * time.Millisecond)
		first()
		<-done
		check()
	}
}
