package zookeeper

import (
	"context"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// forwardingNode counts the requests that other gateways have accepted, and can misreport the leader.
type forwardingNode struct {
	Node
	accepted atomic.Int64
	leader   string
	lossy    bool // every third response is lost
}

func (n *forwardingNode) Leader(key string) string {
	if n.leader != "" {
		return n.leader
	}
	return n.Node.Leader(key)
}

func (n *forwardingNode) CallZooKeeper(ctx context.Context, node string, req []byte) ([]byte, error) {
	resp, err := n.Node.CallZooKeeper(ctx, node, req)
	if len(resp) > 0 && n.accepted.Add(1)%3 == 0 && n.lossy {
		return nil, context.DeadlineExceeded
	}
	return resp, err
}

type forwardingCluster struct {
	*simGateways
	leader    string
	followers []string
	nodes     map[string]*forwardingNode
}

// startForwarding starts gateways on the followers only. change may be nil.
func startForwarding(t *testing.T, change func(n *forwardingNode, otherFollower string)) *forwardingCluster {
	c := sim.Start(t, sim.Config{Shards: 1, Latency: time.Millisecond})
	c.WaitReady(time.Minute, c.Names()...)
	time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
	g := &forwardingCluster{
		simGateways: &simGateways{t: t, cluster: c, servers: map[string]*Server{}, ports: map[string]*pipeListener{}},
		leader:      c.Node("n1").Leader("any"), nodes: map[string]*forwardingNode{},
	}
	g.followers = c.NamesExcept(g.leader)
	for i, name := range g.followers {
		g.nodes[name] = &forwardingNode{Node: c.Node(name)}
		if change != nil {
			change(g.nodes[name], g.followers[1-i])
		}
		g.start(name, Config{Node: g.nodes[name]})
	}
	g.dial(g.followers[0], nil).mustExecute(newCreateWrite("/queue", "", 0))
	return g
}

func (g *forwardingCluster) accepted() int64 {
	return g.nodes[g.followers[0]].accepted.Load() + g.nodes[g.followers[1]].accepted.Load()
}

// contend makes clients of both followers append to a queue, two requests at a time. It checks that they read their own
// writes, and that the queue has each client's writes at most once and in order. It returns the number of lost connections.
func (g *forwardingCluster) contend(midway func()) (lost int64) {
	const clientsPerNode, writes = 6, 40
	var running sync.WaitGroup
	var losses atomic.Int64
	var clients []*testClient
	for _, name := range slices.Repeat(g.followers, clientsPerNode) {
		clients = append(clients, g.dial(name, nil))
	}

	for id, c := range clients {
		running.Go(func() {
			for i := 0; i < writes; i += 2 {
				if id == 0 && i == writes/2 && midway != nil {
					running.Go(midway)
				}
				began, last := time.Now(), fmt.Sprint(id, i+1)
				c.send(opCreate, encodeWrite(newCreateWrite("/queue/", fmt.Sprint(id, i), modeSequential)))
				c.send(opCreate, encodeWrite(newCreateWrite("/queue/", last, modeSequential)))
				_, first, _ := c.receive()
				_, code, d := c.receive()
				if took := time.Since(began); took > 5*time.Second {
					g.t.Errorf("a write took %v", took)
				}

				if code == codeConnClosed {
					losses.Add(1)
					c = g.dial(g.followers[id%2], c)
					if c.sessionID == 0 {
						g.t.Error("the session has expired")
						return
					}
				} else if got := c.get(d.string()); first != 0 || code != 0 || got != last {
					g.t.Errorf("got codes %d and %d, and read %q, want %q", first, code, got, last)
				}
			}
		})
	}
	running.Wait()

	c := g.dial(g.followers[0], nil)
	_, d := c.call(opGetChildren, encodePath("/queue", false))
	count, next := d.int32(), map[int]int{}
	for n := range count {
		var id, i int
		if _, err := fmt.Sscan(c.get(sequentialPath("/queue/", n)), &id, &i); err != nil || i < next[id] {
			g.t.Errorf("entry %d is write %d of client %d, want at least %d: %v", n, i, id, next[id], err)
		}
		next[id] = i + 1
	}
	if want := int64(len(clients)*writes) - 2*losses.Load(); int64(count) < want {
		g.t.Errorf("got %d entries, want at least %d", count, want)
	}
	return losses.Load()
}

// TestForwarding: contended writes go through the leader's gateway, and keep their session, identities and results.
func TestForwarding(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startForwarding(t, nil)
		defer g.close()
		g.start(g.leader, Config{})
		if lost := g.contend(nil); lost > 0 || g.accepted() == 0 {
			t.Fatalf("%d connections were lost, and %d requests forwarded", lost, g.accepted())
		}

		name := slices.MaxFunc(g.followers, func(a, b string) int { return int(g.nodes[a].accepted.Load() - g.nodes[b].accepted.Load()) })
		owner := g.dial(name, nil)
		other := g.dial(name, nil)
		before := g.accepted()
		owner.login("owner", "secret")
		private := newCreateWrite("/private", "", modeEphemeral)
		private.acl = []aclEntry{{31, "auth", ""}}
		owner.mustExecute(private)
		owner.mustExecute(newSetWrite("/private", "a"))
		if code, _ := other.execute(newSetWrite("/private", "b")); code != codeNoAuth {
			t.Errorf("set without the identity: got %d, want NoAuth", code)
		}
		if code, _ := owner.call(opCloseSession, nil); code != 0 || other.get("/private") != fmt.Sprint(codeNoNode) {
			t.Errorf("close returned %d, and left %q", code, other.get("/private"))
		}

		other.mustExecute(newSetWrite("/queue", string(make([]byte, maxForwardBytes))))
		time.Sleep(forwardPeriod)
		g.dial(name, nil).mustExecute(newSetWrite("/queue", ""))
		if got := g.accepted() - before; got != 4 {
			t.Errorf("got %d forwarded requests, want 4: all but the large and the late one", got)
		}
	})
}

// TestForwardingUnavailable: if no gateway can take the writes, nodes take turns and clients notice nothing.
func TestForwardingUnavailable(t *testing.T) {
	for name, test := range map[string]struct {
		leader *Config
	}{
		"no gateway":   {},
		"another tree": {leader: &Config{Tree: "other"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startForwarding(t, nil)
				defer g.close()
				if test.leader != nil {
					g.start(g.leader, *test.leader)
				}

				if lost := g.contend(nil); lost > 0 || g.accepted() > 0 {
					t.Errorf("%d connections were lost, and %d requests forwarded", lost, g.accepted())
				}
			})
		})
	}
}

type authenticatingNode struct{ Node }

func (authenticatingNode) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_OBSERVE }

// TestForwardingDeclined: a gateway executes nothing if its tree is behind the sender's, or authentication has been enabled.
func TestForwardingDeclined(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startForwarding(t, nil)
		defer g.close()
		g.start(g.leader, Config{Node: authenticatingNode{g.cluster.Node(g.leader)}})
		g.dial(g.leader, nil)
		accepts := func(node string, revision uint64) bool {
			var req encoder
			req.forwardHeader(g.servers[node].prefix, revision)
			req.forwardedWrite(newForwardable(newDeleteWrite("/a")))
			resp, err := g.servers[node].serveForwarded(t.Context(), req)
			return err != nil || len(resp) > 0
		}
		got := []bool{accepts(g.followers[0], 1), accepts(g.leader, 1), accepts(g.followers[0], 1<<53)}
		if want := []bool{true, false, false}; !slices.Equal(got, want) {
			t.Errorf("accepted %v, want %v", got, want)
		}
	})
}

// TestForwardingAfterCrash: a write that arrives after the leader has crashed waits for the election, and keeps its connection.
func TestForwardingAfterCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startForwarding(t, nil)
		defer g.close()
		c := g.dial(g.followers[0], nil)
		synctest.Wait()
		g.servers[g.followers[0]].loadedTree().forwardUntil = time.Now().Add(forwardPeriod)
		g.cluster.Crash(g.leader)
		time.Sleep(20 * time.Millisecond)
		c.mustExecute(newSetWrite("/queue", ""))
	})
}

// TestForwardingCycle: two nodes that each consider the other the leader do not deadlock.
func TestForwardingCycle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startForwarding(t, func(n *forwardingNode, other string) { n.leader = other })
		defer g.close()
		clients := []*testClient{g.dial(g.followers[0], nil), g.dial(g.followers[1], nil)}
		synctest.Wait()
		for _, s := range g.servers {
			s.loadedTree().forwardUntil = time.Now().Add(forwardPeriod)
		}
		for _, c := range clients {
			c.send(opSetData, encodeWrite(newSetWrite("/queue", "")))
		}
		for _, c := range clients {
			if _, code, _ := c.receive(); code != 0 {
				t.Errorf("got code %d, want 0", code)
			}
		}
	})
}

// TestForwardingFailover: sessions and the order of their writes survive the loss of the leader's gateway.
func TestForwardingFailover(t *testing.T) {
	for name, test := range map[string]struct {
		fault    func(*forwardingCluster)
		graceful bool
	}{
		"close":     {func(g *forwardingCluster) { g.servers[g.leader].Close() }, true},
		"crash":     {func(g *forwardingCluster) { g.cluster.Crash(g.leader) }, false},
		"partition": {func(g *forwardingCluster) { g.cluster.Net.Partition([]string{g.leader}, g.followers) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startForwarding(t, nil)
				defer g.close()
				g.start(g.leader, Config{})

				lost := g.contend(func() { test.fault(g) })
				if g.accepted() == 0 || (test.graceful && lost > 0) {
					t.Errorf("%d connections were lost, and %d requests forwarded", lost, g.accepted())
				}
			})
		})
	}
}

// TestForwardedResponseLost: a write with an unknown outcome closes its connection, and is not executed again.
func TestForwardedResponseLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startForwarding(t, func(n *forwardingNode, _ string) { n.lossy = true })
		defer g.close()
		g.start(g.leader, Config{})
		if g.contend(nil) == 0 {
			t.Error("no connection was lost")
		}
	})
}

func newForwardable(w *writeRequest) *writeRequest {
	var frame encoder
	frame.int32(7)
	frame.int32(w.op)
	encodeWrite(w)(&frame)
	w.frame = frame
	w.conn = &conn{sessionID: 1, sessionRevision: 2, identities: []identity{{"s", "\xff", true}}}
	return w
}

// TestForwardFormat pins the messages of feature level 4.
func TestForwardFormat(t *testing.T) {
	w := newForwardable(newDeleteWrite("/a"))
	var req encoder
	req.forwardHeader("p", 9)
	req.forwardedWrite(w)
	const wantReq = "0000000170" + "0000000000000009" + "0000000000000001" + "0000000000000002" + "00000001" + "000000017300000001ff01" +
		"00000012" + "0000000700000002000000022f61ffffffff"
	if got := fmt.Sprintf("%x", req); got != wantReq {
		t.Errorf("got request %s, want %s", got, wantReq)
	}
	got, err := decodeForwardRequest(req)
	if err != nil || got.prefix != "p" || got.revision != 9 || len(got.batch) != 1 || got.batch[0].path != "/a" || !reflect.DeepEqual(got.batch[0].conn, w.conn) {
		t.Errorf("decoded %+v, %v", got, err)
	}
	const wantResp = "0000000000000003" + "000000000000000006000000022f61" + "ffffff9b0000000000" + "000000000100000000"
	results := []*writeRequest{{op: opCreate, createdPath: "/a"}, {code: codeNoNode}, {op: opSetData, connectionLoss: true}}
	if got := fmt.Sprintf("%x", encodeForwardResponse(3, results)); got != wantResp {
		t.Errorf("got response %s, want %s", got, wantResp)
	}
}

// FuzzForwarded: no message causes a panic, and no truncated one is accepted.
func FuzzForwarded(f *testing.F) {
	r := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		var req encoder
		req.forwardHeader("p", 9)
		req.forwardedWrite(newForwardable(randomWrite(r, 0)))
		f.Add([]byte(req))
	}
	f.Add(encodeForwardResponse(1, []*writeRequest{{op: opCreate, createdPath: "/a"}}))
	f.Fuzz(func(t *testing.T, message []byte) {
		for _, decode := range []func([]byte) error{
			func(b []byte) error { _, err := decodeForwardRequest(b); return err },
			func(b []byte) error { _, err := decodeForwardResponse(b, []*writeRequest{{}}); return err },
		} {
			if decode(message) == nil && decode(message[:len(message)-1]) == nil {
				t.Error("a truncated message was accepted")
			}
		}
	})
}
