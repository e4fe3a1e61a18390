package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// certs makes certificates for tests, and opens sources for them.
type certs struct {
	t *testing.T
	*ca.Authority
}

func newCerts(t *testing.T) certs {
	t.Helper()
	a, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return certs{t, a}
}

// node returns the source of a node whose clock differs by some time.
func (c certs) node(name string, clock time.Duration) *secure.Source {
	return c.open(name, clock)(c.IssueNode(name, nil, time.Now()))
}

func (c certs) open(node string, clock time.Duration) func(secure.Files, error) *secure.Source {
	return func(f secure.Files, err error) *secure.Source {
		c.t.Helper()
		if err != nil {
			c.t.Fatal(err)
		}
		f.Location = "certs"
		s, err := secure.Open(secure.Config{
			Node: node, Read: func() (secure.Files, error) { return f, nil },
			WallClock: func() time.Time { return time.Now().Add(clock) },
		})
		if err != nil {
			c.t.Fatal(err)
		}
		c.t.Cleanup(s.Close)
		return s
	}
}

// TestOnlyNodesOverTLS: if TLS is required, a node only connects to a peer with the certificate of the dialed node, and
// only accepts peers with the certificate of a node, under its name. Both sides report what is wrong, and what to do.
func TestOnlyNodesOverTLS(t *testing.T) {
	const year = 366 * 24 * time.Hour
	for _, tc := range []struct {
		name             string
		a, b             func(ours, foreign certs) *secure.Source
		greeting         string // the name that b sends in its handshake; default: b
		wantErr, wantLog string // part of a's error, and of b's log; empty: a can call b
	}{
		{name: "both are nodes"},
		{name: "a client", a: func(ours, _ certs) *secure.Source { return ours.open("", 0)(ours.IssueUser("a", time.Now())) },
			wantErr: "the remote end rejected", wantLog: "user a is not a node"},
		{name: "no certificate", a: func(ours, _ certs) *secure.Source {
			return ours.open("", 0)(secure.Files{CA: ours.TrustedPEM()}, nil)
		}, wantErr: "the remote end rejected", wantLog: "provide a certificate"},
		{
			name:    "plaintext",
			a:       func(certs, certs) *secure.Source { return nil },
			wantErr: "the peer requires TLS, but this node has no certificates",
			wantLog: "received plaintext",
		},
		{name: "another CA", a: func(_, foreign certs) *secure.Source { return foreign.node("a", 0) },
			wantErr: "use the ca.crt of this cluster", wantLog: "rejected the handshake"},
		{name: "certificate of another node", a: func(ours, _ certs) *secure.Source { return ours.node("c", 0) },
			wantErr: `the certificate was issued to node c, but the handshake is from "a"`, wantLog: "the certificate was issued to node c"},
		{
			name:    "another node responds",
			b:       func(ours, _ certs) *secure.Source { return ours.node("c", 0) },
			wantErr: "reached node c instead of node b",
			wantLog: "rejected the handshake",
		},
		{name: "a response under another name", greeting: "c", wantErr: `a node with the certificate of b claims to be "c"`, wantLog: `this is node "c", not "b"`},
		{name: "a response in plaintext", b: func(certs, certs) *secure.Source { return nil }, wantErr: "check that it has TLS certificates"},
		{
			name:    "expired",
			a:       func(ours, _ certs) *secure.Source { return ours.node("a", year) },
			b:       func(ours, _ certs) *secure.Source { return ours.node("b", year) },
			wantErr: "renew it with 'kvctl cert renew DIR'",
			wantLog: "rejected the handshake",
		},
		{name: "a clock that is behind", a: func(ours, _ certs) *secure.Source { return ours.node("a", -year) }},
		{name: "the other's clock is ahead", b: func(ours, _ certs) *secure.Source { return ours.node("b", year) },
			wantErr: "the remote end rejected", wantLog: "expired on"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ours, foreign := newCerts(t), newCerts(t)
				source := func(make func(ours, foreign certs) *secure.Source, name string) *secure.Source {
					if make == nil {
						return ours.node(name, 0)
					}
					return make(ours, foreign)
				}

				c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
				var logged sync.Map
				b := c.open("b", nil, func(cfg *Config) {
					cfg.Certificates = source(tc.b, "b")
					if tc.greeting != "" {
						cfg.Node = tc.greeting
					}
					cfg.WarnRarely = func(msg string, args ...any) { logged.Store(fmt.Sprint(msg, args), true) }
				})
				defer b.Close()
				b.Handle(1, func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
				a := c.open("a", nil, func(cfg *Config) { cfg.Certificates = source(tc.a, "a") })
				defer a.Close()

				err := callOnce(t, a, "b")
				if (tc.wantErr == "" && err != nil) || (tc.wantErr != "" && (err == nil || !strings.Contains(err.Error(), tc.wantErr))) {
					t.Errorf("a says %v, want %q", err, tc.wantErr)
				}

				synctest.Wait()
				found := tc.wantLog == ""
				logged.Range(func(line, _ any) bool {
					found = found || strings.Contains(line.(string), tc.wantLog)
					t.Log("b:", line)
					return true
				})
				if !found {
					t.Errorf("b does not say %q", tc.wantLog)
				}
			})
		})
	}
}

// connCounts counts how connections begin.
type connCounts struct{ tls, plain, writes atomic.Int64 }

func (w *connCounts) dial(inner func(context.Context, string) (net.Conn, error)) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		nc, err := inner(ctx, addr)
		if err != nil {
			return nil, err
		}
		return &countedConn{Conn: nc, ways: w}, nil
	}
}

type countedConn struct {
	net.Conn
	ways *connCounts
	once sync.Once
}

func (c *countedConn) Write(b []byte) (int, error) {
	c.once.Do(func() {
		if b[0] == preface[0] {
			c.ways.plain.Add(1)
		} else {
			c.ways.tls.Add(1)
		}
	})
	c.ways.writes.Add(1)
	return c.Conn.Write(b)
}

// TestLargeFramesOverTLS: a large frame takes few system calls, and arrives whole.
func TestLargeFramesOverTLS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours := newCerts(t)
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		b := c.open("b", nil, func(cfg *Config) { cfg.Certificates = ours.node("b", 0) })
		defer b.Close()
		b.Handle(1, func(_ context.Context, _ string, req []byte) ([]byte, error) { return req, nil })
		var counts connCounts
		a := c.open("a", nil, func(cfg *Config) { cfg.Certificates, cfg.Dial = ours.node("a", 0), counts.dial(cfg.Dial) })
		defer a.Close()

		for _, size := range []int{1, maxJoinBytes, 100_000, 4 << 20, 1} {
			body := make([]byte, size)
			rand.NewChaCha8([32]byte{}).Read(body)
			counts.writes.Store(0)
			resp, err := a.Call(t.Context(), "b", 1, body)
			if err != nil || !bytes.Equal(resp, body) {
				t.Errorf("%d bytes come back as %d: %v", size, len(resp), err)
			}
			if writes := counts.writes.Load(); writes > int64(10+size/100_000) {
				t.Errorf("%d bytes take %d writes", size, writes)
			}
		}
	})
}

// TestNodesWithoutTLS: a node without certificates is a peer for as long as the cluster allows it. Others do not try
// TLS at each connection to it, but use TLS as soon as it has certificates.
func TestNodesWithoutTLS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours, m := newCerts(t), memoryNetwork{memnet.New()}
		c := stubCluster(t, m, "a", "b")
		var allowed atomic.Bool
		var counts connCounts
		a := c.open("a", nil, func(cfg *Config) {
			cfg.Certificates = ours.node("a", 0)
			cfg.AllowsPlaintext = allowed.Load
			cfg.Dial = counts.dial(cfg.Dial)
		})
		defer a.Close()

		start := func(s *secure.Source) *Transport {
			b := c.open("b", nil, func(cfg *Config) {
				cfg.Certificates, cfg.AllowsPlaintext = s, allowed.Load
				cfg.Listener.Close()
				var err error
				cfg.Listener, err = m.Host("b").Listen("tcp", "b:7")
				if err != nil {
					t.Fatal(err)
				}
			})
			c.mu.Lock()
			c.addrs["b"] = "b:7"
			c.mu.Unlock()
			b.Handle(1, func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
			return b
		}

		b := start(nil)
		if err := callOnce(t, a, "b"); err == nil || !strings.Contains(err.Error(), "check that it has TLS certificates") {
			t.Errorf("where plaintext is not allowed: %v", err)
		}

		allowed.Store(true)
		time.Sleep(time.Second)
		for _, step := range []struct {
			name       string
			after      time.Duration
			source     *secure.Source // b's certificates from now on
			tls, plain int64          // connections that a makes
		}{
			{"restarted", time.Second, nil, 0, 1},
			{"restarted later", 2 * plaintextFor, nil, 1, 1},
			{"restarted with certificates", time.Second, ours.node("b", 0), 1, 1},
			{"restarted with certificates again", time.Second, ours.node("b", 0), 1, 0},
			{"restarted without", time.Second, nil, 1, 1},
		} {
			time.Sleep(step.after)

			// a redials immediately. That dial must be refused, and not reach b while it stops or starts.
			b.cfg.Listener.Close()
			b.Close()
			synctest.Wait()

			counts.tls.Store(0)
			counts.plain.Store(0)
			b = start(step.source)

			eventually(t, step.name+": a reaches b", func() bool { return callOnce(t, a, "b") == nil })
			if tls, plain := counts.tls.Load(), counts.plain.Load(); tls != step.tls || plain != step.plain {
				t.Errorf("%s: %d connections with TLS and %d without, want %d and %d", step.name, tls, plain, step.tls, step.plain)
			}
			if err := callOnce(t, b, "a"); !errors.Is(err, ErrUnknownMethod) {
				t.Errorf("%s: b does not reach a: %v", step.name, err)
			}
			for _, nc := range a.peer("b").allConns() {
				if overTLS := secure.PeerOf(nc.netConn).Node == "b"; overTLS != (step.source != nil) {
					t.Errorf("%s: a connection has TLS: %v", step.name, overTLS)
				}
			}
		}
		defer b.Close()

		allowed.Store(false)
		a.DropUnwantedPeers()
		time.Sleep(time.Second)
		if err := callOnce(t, a, "b"); err == nil {
			t.Error("a node without TLS is a peer where that is required")
		}
		if err := callOnce(t, b, "a"); err == nil || !strings.Contains(err.Error(), "--tls-dir") {
			t.Errorf("a node without TLS is told %v", err)
		}
	})
}
