package zookeeper

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// pipeListener is a listener for connections in memory.
type pipeListener struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (p *pipeListener) Accept() (net.Conn, error) {
	select {
	case nc := <-p.conns:
		return nc, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *pipeListener) Addr() net.Addr { return &net.TCPAddr{} }
func (p *pipeListener) Close() error   { p.once.Do(func() { close(p.closed) }); return nil }

// simGateways are gateways in virtual time, one per node.
type simGateways struct {
	t       *testing.T
	cluster *sim.Cluster
	servers map[string]*Server
	ports   map[string]*pipeListener
}

func startSimGateways(t *testing.T, cfg sim.Config) *simGateways {
	t.Helper()
	c := sim.Start(t, cfg)
	c.WaitReady(time.Minute, c.Names()...)
	g := &simGateways{t: t, cluster: c, servers: map[string]*Server{}, ports: map[string]*pipeListener{}}
	for _, name := range c.Names() {
		g.start(name, Config{})
	}
	return g
}

// start starts the gateway of a node.
func (g *simGateways) start(name string, cfg Config) {
	g.t.Helper()
	n := g.cluster.Node(name)
	if cfg.Node == nil {
		cfg.Node = n
	}
	cfg.Client.Endpoints = []string{n.ClientAddr()}
	s, err := Open(cfg)
	if err != nil {
		g.t.Fatal(err)
	}
	port := &pipeListener{conns: make(chan net.Conn), closed: make(chan struct{})}
	g.servers[name], g.ports[name] = s, port
	go func() { _ = s.Serve(port) }()
}

func (g *simGateways) close() {
	for _, s := range g.servers {
		s.Close()
	}
	g.cluster.Close()
}

func (g *simGateways) dial(name string, earlier *testClient) *testClient {
	g.t.Helper()
	clientConn, serverConn := net.Pipe()
	g.ports[name].conns <- serverConn
	c := startSession(g.t, clientConn, earlier)
	_ = clientConn.SetDeadline(time.Time{})
	return c
}

// TestConnectOnSlowDisks: while each sync takes 1.7 s on all disks, clients with a timeout of 10 s get new sessions, and
// continue these on other nodes.
func TestConnectOnSlowDisks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Latency: time.Millisecond})
		defer g.close()
		g.dial("n1", nil).mustExecute(newCreateWrite("/a", "", 0))
		setDelay := func(d time.Duration) {
			for _, name := range g.cluster.Names() {
				g.cluster.Disk(name).SetSyncDelay(d)
			}
		}
		setDelay(1700 * time.Millisecond)
		defer setDelay(0)
		c := g.dial("n1", nil)
		if resumed := g.dial("n2", c); c.sessionID == 0 || resumed.sessionID != c.sessionID {
			t.Errorf("session %x continued as %x", c.sessionID, resumed.sessionID)
		}
	})
}

// TestMoveSlotOfTree: while the slot of a tree moves to another shard, its clients keep their sessions and receive each
// event. Sequence numbers have no gaps.
func TestMoveSlotOfTree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Latency: time.Millisecond})
		defer g.close()
		watcher := g.dial("n1", nil)
		watcher.mustExecute(newCreateWrite("/queue", "", 0))
		const recursive = 1
		watcher.call(opAddWatch, func(e *encoder) { e.string("/queue"); e.int32(recursive) })

		var stopped atomic.Bool
		var running sync.WaitGroup
		running.Go(func() {
			for !stopped.Load() {
				watcher.call(opPing, nil)
				time.Sleep(time.Second)
			}
		})

		for _, name := range g.cluster.Names() {
			writer := g.dial(name, nil)
			writer.mustExecute(newCreateWrite("/"+name, "", modeEphemeral))
			running.Go(func() {
				for !stopped.Load() {
					if code, _ := writer.execute(newCreateWrite("/queue/", "", modeSequential)); code != 0 {
						t.Errorf("%s: create: %d", name, code)
						return
					}
					time.Sleep(50 * time.Millisecond)
				}
				if got := writer.get("/" + name); got != "" {
					t.Errorf("%s: the session's znode: %s", name, got)
				}
			})
		}

		admin := g.cluster.Connect("admin", client.Config{})
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		for _, step := range []struct {
			change client.ShardChange
			want   []uint32
		}{{client.ShardChange{Add: 1}, []uint32{1, 2, 3}}, {client.ShardChange{Remove: []uint32{1, 2}}, []uint32{3}}} {
			if _, _, err := admin.Admin().Reshard(ctx, step.change, false); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitShards(ctx, admin, step.want...); err != nil {
				t.Fatal(err)
			}
		}
		stopped.Store(true)
		running.Wait()

		watcher.call(opSync, func(e *encoder) { e.string("/") })
		_, d := watcher.call(opGetChildren, encodePath("/queue", false))
		names := decodeList(&d, d.string)
		slices.Sort(names)
		var want []string
		for i, name := range names {
			if name != fmt.Sprintf("%010d", i) {
				t.Fatalf("child %d is %s", i, name)
			}
			want = append(want, "1 /queue/"+name)
		}
		if got := watcher.takeEvents(); !slices.Equal(got, want) {
			t.Errorf("%d events for %d new znodes", len(got), len(want))
		}
		t.Logf("%d znodes were created", len(names))
	})
}

// TestNodeWithSlowNetworkCanWrite: one node has a slow network. Its clients can still write, even while clients of the
// other nodes write to the same znode all the time.
func TestNodeWithSlowNetworkCanWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const near, far, limit = 300 * time.Microsecond, 2 * time.Millisecond, 3 * time.Second
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: near})
		defer g.close()
		st, err := g.cluster.Connect("admin", client.Config{}).Admin().Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		others := g.cluster.NamesExcept(st.Shards[0].Leader)
		farNode := others[0]
		for _, name := range g.cluster.NamesExcept(farNode) {
			g.cluster.Net.SetLatency(farNode, name, far)
			g.cluster.Net.SetLatency(name, farNode, far)
		}

		c := g.dial(farNode, nil)
		c.mustExecute(newCreateWrite("/queue", "", 0))
		began := time.Now()
		var stopped atomic.Bool
		var running sync.WaitGroup
		for _, name := range slices.Repeat(g.cluster.NamesExcept(farNode), 4) {
			busy := g.dial(name, nil)
			busy.call(opSync, func(e *encoder) { e.string("/") })
			running.Go(func() {
				for !stopped.Load() && time.Since(began) < limit {
					busy.mustExecute(newCreateWrite("/queue/", "", modeSequential))
				}
			})
		}

		const writes = 10
		for range writes {
			c.mustExecute(newCreateWrite("/queue/", "", modeSequential))
		}
		if took := time.Since(began); took > limit {
			t.Errorf("%d writes took %v, until the clients of the other nodes had stopped", writes, took)
		}
		stopped.Store(true)
		running.Wait()
	})
}

// TestExpiryInVirtualTime runs gateways in virtual time.
func TestExpiryInVirtualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 3})
		defer g.close()
		c, dial := g.cluster, g.dial

		// A session expires when its client sends nothing, but not while the client only reads.
		idle, reader := dial("n1", nil), dial("n2", nil)
		idle.mustExecute(newCreateWrite("/silent", "", modeEphemeral))
		reader.mustExecute(newCreateWrite("/reader", "", modeEphemeral))

		// Containers are deleted when they have become empty, and znodes with a TTL after that time.
		for i, w := range []*writeRequest{
			newCreateWrite("/emptied", "", modeContainer), newCreateWrite("/unused", "", modeContainer),
			newCreateWrite("/short", "", modeTTL), newCreateWrite("/long", "", modeTTL),
		} {
			w.op = opCreateContainer
			if w.mode == modeTTL {
				w.op, w.ttl = opCreateTTL, []int64{5_000, 3_600_000}[i-2]
			}
			if code, _ := reader.call(w.op, encodeWrite(w)); code != 0 {
				t.Fatalf("create %s: %d", w.path, code)
			}
		}
		reader.mustExecute(newCreateWrite("/emptied/a", "", 0))
		reader.mustExecute(newDeleteWrite("/emptied/a"))

		for range 30 {
			time.Sleep(2 * time.Second)
			reader.get("/reader")
		}
		gone := fmt.Sprint(codeNoNode)
		for path, want := range map[string]string{"/silent": gone, "/reader": "", "/emptied": gone, "/unused": "", "/short": gone, "/long": ""} {
			if got := reader.get(path); got != want {
				t.Errorf("after a minute, %s has %q, want %q", path, got, want)
			}
		}

		// A partitioned node disconnects its clients before their sessions expire.
		c.Net.Partition([]string{"n2"}, []string{"n1", "n3"})
		cut := time.Now()
		for code := int32(0); code == 0 && time.Since(cut) < time.Minute; code, _ = reader.call(opPing, nil) {
			time.Sleep(time.Second)
		}
		if took := time.Since(cut); took > 8*time.Second {
			t.Errorf("a node that was partitioned has served its client for %s", took)
		}
		reader = dial("n1", reader)
		if reader.timeout == 0 || reader.get("/reader") != "" {
			t.Error("the session was lost with the node")
		}
		c.Net.Heal()

		// A client that does not read the replies loses its connection, although it keeps sending pings.
		deaf, began := dial("n1", nil), time.Now()
		for err := error(nil); err == nil && time.Since(began) < 2*gateway.ChunkTimeout; time.Sleep(time.Second) {
			_, err = deaf.conn.Write([]byte{0, 0, 0, 8, 0, 0, 0, 1, 0, 0, 0, opPing})
		}
		if took := time.Since(began); took > gateway.ChunkTimeout+2*time.Second {
			t.Errorf("a client that does not read has kept its connection for %v", took)
		}
	})
}
