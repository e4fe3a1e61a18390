package zookeeper

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// tryResume makes one attempt to resume a session, and reports whether the node has responded.
func (g *simGateways) tryResume(name string, earlier *testClient, password []byte) bool {
	clientConn, serverConn := net.Pipe()
	g.ports[name].conns <- serverConn
	return tryResumeOn(clientConn, earlier, password)
}

// tryResumeOn is tryResume on a connection, which it closes.
func tryResumeOn(nc net.Conn, earlier *testClient, password []byte) bool {
	defer nc.Close()
	c := &testClient{t: earlier.t, conn: nc}
	c.write(func(e *encoder) {
		e.int32(0)
		e.int64(earlier.zxid)
		e.int32(earlier.timeout)
		e.int64(earlier.sessionID)
		e.buffer(password)
	})
	_, err := c.read()
	return err == nil
}

// TestSessionSurvivesLoad: a node loads the tree before its first client arrives. If a load takes longer than the timeout of
// a session that fails over to the node, the session survives. An attempt with a wrong password renews nothing.
func TestSessionSurvivesLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		holder, other := g.dial("n1", &testClient{timeout: 4000}), g.dial("n1", &testClient{timeout: 4000})
		holder.mustExecute(newCreateWrite("/held", "", modeEphemeral))
		other.mustExecute(newCreateWrite("/other", "", modeEphemeral))
		time.Sleep(500 * time.Millisecond)
		s := g.servers["n2"]
		if got, want := s.Stats().Znodes, len(builtInNodes)+2; got != want {
			t.Fatalf("a node without clients has %d znodes, want %d", got, want)
		}

		loaded := s.loadedTree()
		s.setTree(nil) // as during a load
		if got := g.sendCommand("n2", "srvr"); got != notServing {
			t.Errorf("srvr during the load: got %q, want %q", got, notServing)
		}
		if g.tryResume("n2", other, make([]byte, passwordBytes)) || g.tryResume("n2", holder, holder.password) {
			t.Fatal("a node without the tree has responded")
		}
		time.Sleep(20 * time.Second)
		s.setTree(loaded)
		time.Sleep(2 * time.Second)

		resumed := g.dial("n2", holder)
		if resumed.sessionID != holder.sessionID {
			t.Fatalf("session %x was resumed as %x", holder.sessionID, resumed.sessionID)
		}
		for path, want := range map[string]string{"/held": "", "/other": fmt.Sprint(codeNoNode)} {
			if got := resumed.get(path); got != want {
				t.Errorf("%s: got %q, want %q", path, got, want)
			}
		}

		// Nothing renews the session after the load.
		time.Sleep(10 * time.Second)
		if got := g.dial("n2", nil).get("/held"); got != fmt.Sprint(codeNoNode) {
			t.Errorf("the znode of an unresponsive session: got %q, want none", got)
		}
	})
}

// checkRejectedRenewsNothing checks that a client whose certificate belongs to no user cannot keep a session alive by
// reconnecting. A renewal is visible while the tree is loading, because the node then holds the session.
func (g *gateways) checkRejectedRenewsNothing(authority *ca.Authority, roots *x509.CertPool, earlier *testClient) {
	g.t.Helper()
	issued, err := authority.IssueUser("removed", time.Now())
	if err != nil {
		g.t.Fatal(err)
	}
	pair, err := tls.X509KeyPair(issued.Certificate, issued.Key)
	if err != nil {
		g.t.Fatal(err)
	}
	nc, err := tls.Dial("tcp", g.addrs[0], &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}})
	if err != nil {
		g.t.Fatal(err)
	}

	s := g.servers[0]
	defer s.setTree(s.loadedTree())
	s.setTree(nil)
	responded := tryResumeOn(nc, earlier, earlier.password)

	s.mu.Lock()
	defer s.mu.Unlock()
	if responded || len(s.heldSessions) > 0 {
		g.t.Errorf("with a rejected certificate: got a response %v and %d held sessions, want neither", responded, len(s.heldSessions))
	}
}

// TestCloseDeletesEphemerals: when close returns, all ephemeral znodes are gone, also if that takes several transactions.
func TestCloseDeletesEphemerals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c, create := g.dial("n1", nil), &writeRequest{op: opMulti}
		for i := range 2*maxBatchWrites + 1 {
			create.parts = append(create.parts, newCreateWrite(fmt.Sprint("/", i), "", modeEphemeral))
		}
		c.mustExecute(create)
		if got, want := g.servers["n1"].Stats().Znodes, len(builtInNodes)+len(create.parts); got != want {
			t.Fatalf("got %d znodes, want %d", got, want)
		}
		if code, _ := c.call(opCloseSession, nil); code != 0 {
			t.Fatalf("close: code %d", code)
		}
		if got, want := g.servers["n1"].Stats().Znodes, len(builtInNodes); got != want {
			t.Errorf("got %d znodes after close, want %d", got, want)
		}
	})
}

// TestSessionTimeoutRange: a client gets the timeout of the configured range that is closest to the one it requests.
func TestSessionTimeoutRange(t *testing.T) {
	g := startGateways(t, "", func(cfg *Config) {
		cfg.MinSessionTimeout, cfg.MaxSessionTimeout = 30*time.Second, longestSessionTimeout
	})
	for requested, want := range map[int32]int32{1: 30_000, 60_000: 60_000, 1<<31 - 1: 86_400_000} {
		c := g.dial(0, &testClient{timeout: requested})
		if c.timeout != want {
			t.Errorf("requested %d ms: got %d, want %d", requested, c.timeout, want)
		}
		if got := g.dial(1, c).timeout; got != want {
			t.Errorf("requested %d ms: got %d after a failover, want %d", requested, got, want)
		}
	}
	if got, want := g.sendCommand("conf"), "minSessionTimeout=30000\nmaxSessionTimeout=86400000\n"; !strings.Contains(got, want) {
		t.Errorf("conf: got %q, want %q", got, want)
	}
}

// TestNewSessionSeesEarlierWrites: a new session reads what was acknowledged before it connected, also on a node that lags.
func TestNewSessionSeesEarlierWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		g.dial("n1", nil)
		leader := g.cluster.Node("n1").Leader(g.servers["n1"].prefix)
		far := g.cluster.NamesExcept(leader)[0]
		g.dial(far, nil)
		g.cluster.Net.SetLatency(leader, far, 10*time.Millisecond)
		g.dial(leader, nil).mustExecute(newCreateWrite("/a", "new", 0))
		if got := g.dial(far, nil).get("/a"); got != "new" {
			t.Errorf("got %q, want %q", got, "new")
		}
	})
}

// TestNewSessionOnPartitionedNode: the node closes the connection after a third of the timeout, so that the client tries another.
func TestNewSessionOnPartitionedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		g.dial("n2", nil)
		g.cluster.Net.Partition([]string{"n2"}, []string{"n1", "n3"})
		defer g.cluster.Net.Heal()
		began := time.Now()
		if g.tryResume("n2", &testClient{t: t, timeout: 6000}, nil) {
			t.Error("a partitioned node has opened a session")
		}
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("the connection was closed after %v, want at most 2s", took)
		}
	})
}
