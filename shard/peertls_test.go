package shard

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// nodeCertificates has the certificates of a test cluster's nodes, which can change.
type nodeCertificates struct {
	cluster *cluster

	mu          sync.Mutex // guards what follows
	ca          *ca.Authority
	files       map[string]secure.Files
	withoutTLS  map[string]bool // nodes that start without certificates
	clockOffset time.Duration   // how much all clocks are ahead
}

// withCertificates gives each node of a cluster certificates from its next start on.
func withCertificates(c *cluster) *nodeCertificates {
	w := &nodeCertificates{cluster: c, files: make(map[string]secure.Files), withoutTLS: make(map[string]bool)}
	w.ca = w.newCA()
	configure := c.configure
	c.configure = func(cfg *Config) {
		configure(cfg)
		cfg.WallClock = w.now
		if w.withoutTLS[cfg.Node] {
			return
		}
		if _, ok := w.files[cfg.Node]; !ok {
			w.sign(w.ca, w.ca.TrustedPEM(), cfg.Node)
		}
		cfg.Certificates = w.source(cfg.Node, cfg.Node, cfg.Logger)
	}
	return w
}

func (w *nodeCertificates) now() time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	return virtualWallClock().Add(w.clockOffset)
}

func (w *nodeCertificates) newCA() *ca.Authority {
	w.cluster.t.Helper()
	a, err := ca.New(w.now())
	if err != nil {
		w.cluster.t.Fatal(err)
	}
	return a
}

// sign gives nodes new certificates, and the CAs that they trust.
func (w *nodeCertificates) sign(issuer *ca.Authority, trusted []byte, nodes ...string) {
	w.cluster.t.Helper()
	for _, node := range nodes {
		f, err := issuer.IssueNode(node, nil, w.now())
		if err != nil {
			w.cluster.t.Fatal(err)
		}
		f.CA, f.Location = trusted, filepath.Join("certs", node)
		w.mu.Lock()
		w.files[node] = f
		w.mu.Unlock()
	}
}

// source returns certificates for a node. They name the holder, which may be another node.
func (w *nodeCertificates) source(node, holder string, log *slog.Logger) *secure.Source {
	w.cluster.t.Helper()
	s, err := secure.Open(secure.Config{
		Node:      node,
		WallClock: w.now,
		Logger:    log,
		Read: func() (secure.Files, error) {
			w.mu.Lock()
			defer w.mu.Unlock()
			return w.files[holder], nil
		},
	})
	if err != nil {
		w.cluster.t.Fatal(err)
	}
	w.cluster.t.Cleanup(s.Close)
	return s
}

func (w *nodeCertificates) userCertificates(name string) *secure.Source {
	w.cluster.t.Helper()
	f, err := w.ca.IssueUser(name, w.now())
	if err != nil {
		w.cluster.t.Fatal(err)
	}
	w.mu.Lock()
	w.files["user "+name] = f
	w.mu.Unlock()
	return w.source("", "user "+name, slog.New(slog.DiscardHandler))
}

// lineLog stores the lines of a log.
type lineLog struct {
	mu    sync.Mutex // guards lines
	lines []string
}

func (l *lineLog) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, string(b))
	return len(b), nil
}

// count returns the number of lines that contain all texts.
func (l *lineLog) count(texts ...string) (n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, line := range l.lines {
		if !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(line, text) }) {
			n++
		}
	}
	return n
}

// connRecorder records the connections that nodes have opened, and whether they started with TLS.
type connRecorder struct{ overTLS sync.Map }

type recordedConn struct {
	net.Conn
	recorder *connRecorder
	once     sync.Once
}

func (w *connRecorder) dial(inner func(context.Context, string) (net.Conn, error)) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := inner(ctx, addr)
		if err != nil {
			return nil, err
		}
		return &recordedConn{Conn: conn, recorder: w}, nil
	}
}

func (c *recordedConn) Write(b []byte) (int, error) {
	c.once.Do(func() { c.recorder.overTLS.Store(c, b[0] == 0x16) })
	return c.Conn.Write(b)
}

func (c *recordedConn) Close() error {
	c.recorder.overTLS.Delete(c)
	return c.Conn.Close()
}

// count returns the number of connections with and without TLS.
func (w *connRecorder) count() (tls, plain int) {
	w.overTLS.Range(func(_, overTLS any) bool {
		if overTLS.(bool) {
			tls++
		} else {
			plain++
		}
		return true
	})
	return tls, plain
}

// TestTLS: nodes with certificates create a cluster that only accepts TLS. A node with a certificate joins it, and gets
// its data in snapshots. No other node can.
func TestTLS(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		var made connRecorder
		var installed atomic.Int64
		configure := c.configure
		c.configure = func(cfg *Config) {
			configure(cfg)
			cfg.Dial, cfg.MemtableBytes = made.dial(cfg.Dial), 256<<10
			cfg.Retention = Retention{LogBytes: 64 << 10, LogEntries: 64, LogMinEntries: 16, Dedupe: time.Minute, DedupeRecords: 1000, History: time.Second}
			cfg.Logger = countingLogger(cfg.Logger, "installed a snapshot", &installed)
		}
		w := withCertificates(c)
		c.start()
		c.awaitReady()

		c.close("n3")
		value := bytes.Repeat([]byte("v"), 100<<10)
		for i := range 100 {
			c.put(1, c.keyInShard(1, i%10), value)
		}
		c.start("n3")
		c.addNode("n4")
		c.start("n4")
		c.waitUntil(time.Minute, c.checkSettled)

		if installed.Load() == 0 {
			t.Error("there was no snapshot")
		}
		for name, n := range c.nodes {
			if n.AllowsPlaintext() || !n.Map().NodeByID(name).Tls {
				t.Errorf("%s takes plaintext", name)
			}
		}
		if tls, plain := made.count(); tls < 6 || plain > 0 {
			t.Errorf("there are %d connections with TLS and %d without", tls, plain)
		}

		c.addNode("n5")
		for _, tc := range []struct {
			name string
			set  func(cfg *Config)
			says string
		}{
			{"no certificate", func(cfg *Config) { cfg.Certificates = nil }, "the peer requires TLS, but this node has no certificates"},
			{"a client's", func(cfg *Config) { cfg.Certificates = w.userCertificates("n5") }, "the remote end rejected"},
			{"another node's", func(cfg *Config) {
				w.sign(w.ca, w.ca.TrustedPEM(), "n6")
				cfg.Certificates = w.source("n6", "n6", cfg.Logger)
			}, "the certificate was issued to node n6"},
			{"of another CA", func(cfg *Config) {
				other := w.newCA()
				w.sign(other, other.TrustedPEM(), "n5")
				cfg.Certificates = w.source("n5", "n5", cfg.Logger)
			}, "use the ca.crt of this cluster"},
		} {
			cfg := c.config("n5")
			cfg.Dir, cfg.Listener = t.TempDir(), c.net.listen("n5")
			tc.set(&cfg)
			n5, err := Open(t.Context(), cfg)
			if err != nil {
				t.Fatal(err)
			}

			time.Sleep(20 * time.Second)
			if err := n5.Ready(); err == nil || !strings.Contains(err.Error(), tc.says) {
				t.Errorf("with %s: %v, want %q", tc.name, err, tc.says)
			}
			if n5.Map().Epoch > 0 || c.nodes["n1"].Map().NodeByID("n5") != nil {
				t.Errorf("with %s the node is let in", tc.name)
			}
			if err := n5.Close(t.Context()); err != nil {
				t.Error(err)
			}
		}
	})
}

// TestRotation: the certificates of all nodes and their CA change every 2 s, while connections break. No write fails.
func TestRotation(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, network *memnet.Network) {
		sources := make(map[string]*secure.Source)
		w := withCertificates(c)
		configure := c.configure
		c.configure = func(cfg *Config) { configure(cfg); sources[cfg.Node] = cfg.Certificates }
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred

		leader := c.leader(1)
		ctx, cancel := context.WithCancel(t.Context())
		var writing sync.WaitGroup
		writes := 0
		writing.Go(func() {
			for ; ctx.Err() == nil; writes++ {
				if outcomes, err := leader.Propose(t.Context(), newPutGroup(c.keyInShard(1, 0), []byte("v"))); err != nil || outcomes[0].Code != fsm.OK {
					t.Errorf("write %d: %v, %v", writes, outcomes, err)
					return
				}
				time.Sleep(5 * time.Millisecond)
			}
		})

		for round := range 4 {
			before, after := w.ca, w.newCA()
			bothCAs := append(bytes.Clone(before.TrustedPEM()), after.TrustedPEM()...)
			for _, step := range []struct {
				signs   *ca.Authority
				trusted []byte
			}{{before, bothCAs}, {after, bothCAs}, {after, after.TrustedPEM()}} {
				for i, node := range c.names {
					w.sign(step.signs, step.trusted, node)
					if err := sources[node].Reload(); err != nil {
						t.Fatal(err)
					}
					// One follower at a time has to reconnect.
					if other := c.names[(i+round)%len(c.names)]; other != leader.Member().Node {
						network.ResetConns(leader.Member().Node, other)
					}
					time.Sleep(2 * time.Second / 3)
				}
			}
			w.ca = after
		}

		cancel()
		writing.Wait()
		c.waitUntil(time.Second, c.checkSettled)
		t.Logf("%d writes", writes)
	})
}

// keepAddresses makes closed nodes listen on their old addresses when they start again.
func (c *cluster) keepAddresses(network *memnet.Network, nodes ...string) {
	c.t.Helper()
	for _, node := range nodes {
		l, err := network.Host(node).Listen("mem", c.initialCluster[node])
		if err != nil {
			c.t.Fatal(err)
		}
		c.listeners[node] = l
	}
}

// TestAllCertificatesExpired: the clocks of all nodes are a year ahead, and all nodes restart. Each reports the problem and
// what helps, and works again after that without another restart.
func TestAllCertificatesExpired(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, network *memnet.Network) {
		sources := make(map[string]*secure.Source)
		var lines lineLog
		w := withCertificates(c)
		configure := c.configure
		c.configure = func(cfg *Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(&lines, nil))
			configure(cfg)
			sources[cfg.Node] = cfg.Certificates
		}
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("old"))

		c.close()
		w.clockOffset = 366 * 24 * time.Hour
		c.keepAddresses(network, c.names...)
		c.start()
		time.Sleep(time.Minute)

		for name, n := range c.nodes {
			err := n.Ready()
			for _, want := range []string{"expired on", "the local time is", "kvctl cert renew"} {
				if err == nil || !strings.Contains(err.Error(), want) {
					t.Errorf("%s does not say %q: %v", name, want, err)
				}
			}
			if strings.Contains(fmt.Sprint(err), "kvctl recover") {
				t.Errorf("%s wants to be recovered: %v", name, err)
			}
			if logged := lines.count("node="+name, "connection to node failed", "expired on"); logged == 0 || logged > 12 {
				t.Errorf("the log of %s says it %d times", name, logged)
			}
		}

		for _, node := range c.names {
			w.sign(w.ca, w.ca.TrustedPEM(), node)
			if err := sources[node].Reload(); err != nil {
				t.Fatal(err)
			}
		}
		c.waitUntil(10*time.Second, c.checkSettled)
		if got := c.get(1, c.keyInShard(1, 0)); got != "old" {
			t.Errorf("the key is %q", got)
		}
	})
}

// TestSwitchToTLS: a cluster without TLS gets it node by node, requires it, and goes back, all during writes. No two
// nodes with certificates stay connected without TLS.
func TestSwitchToTLS(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		var made connRecorder
		configure := c.configure
		c.configure = func(cfg *Config) { configure(cfg); cfg.Dial = made.dial(cfg.Dial) }
		w := withCertificates(c)
		for _, node := range c.names {
			w.withoutTLS[node] = true
		}
		c.start()
		c.awaitReady()

		ctx, end := context.WithCancel(t.Context())
		var writing sync.WaitGroup
		writing.Go(func() {
			for ctx.Err() == nil {
				c.put(1, c.keyInShard(1, 0), []byte("v"))
				time.Sleep(20 * time.Millisecond)
			}
		})

		roll := func(node string, without bool) {
			t.Helper()
			c.close(node)
			w.withoutTLS[node] = without
			c.start(node)
			c.waitUntil(time.Minute, c.checkSettled)
			time.Sleep(2 * time.Second)

			tls, plain := made.count()
			t.Logf("%s: %d connections with TLS, %d without", node, tls, plain)
			withTLS := 0
			for _, n := range c.nodes {
				if n.cfg.Certificates != nil {
					withTLS++
				}
			}
			if (withTLS < 2 && tls > 0) || (withTLS == 3 && plain > 0) || (withTLS == 2 && (tls == 0 || plain == 0)) {
				t.Errorf("%d nodes with certificates have %d connections with TLS and %d without", withTLS, tls, plain)
			}
		}

		for _, node := range c.names {
			roll(node, false)
		}
		c.putPermissions(&kvdpb.AccessState{Tls: kvdpb.AccessState_TLS_REQUIRE})
		time.Sleep(time.Second)
		for name, n := range c.nodes {
			if n.AllowsPlaintext() {
				t.Errorf("%s takes plaintext", name)
			}
		}

		c.putPermissions(&kvdpb.AccessState{Tls: kvdpb.AccessState_TLS_ALLOW})
		time.Sleep(time.Second)
		for _, node := range c.names {
			roll(node, true)
		}
		end()
		writing.Wait()
	})
}

// TestJoinWhileSwitching: a new node with certificates first connects only with TLS. It then gets its data from all
// nodes, because the one that lets it in reports that the cluster allows plaintext.
func TestJoinWhileSwitching(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, network *memnet.Network) {
		w := withCertificates(c)
		for _, node := range c.names {
			w.withoutTLS[node] = true
		}
		c.start()
		c.awaitReady()

		c.addNode("n4")
		c.start("n4")
		n4 := c.nodes["n4"]
		c.waitUntil(time.Minute, func() error {
			if err := n4.Ready(); err == nil || !strings.Contains(err.Error(), "check that it has TLS certificates") {
				return fmt.Errorf("n4 does not say why it finds no cluster: %w", err)
			}
			return nil
		})

		leader := c.leader(MetaShard).Member().Node
		secured := c.otherNodes(leader)[0]
		c.close(secured)
		w.withoutTLS[secured] = false
		c.keepAddresses(network, secured)
		c.start(secured)
		c.waitUntil(time.Minute, c.checkSettled)
		if now := c.leader(MetaShard).Member().Node; now == secured || now == "n4" {
			t.Fatalf("%s leads, and so nothing was shown", now)
		}
	})
}
