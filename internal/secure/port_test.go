package secure_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestBothOnOnePort: a port accepts TLS and plaintext, and plaintext only while it is enabled.
func TestBothOnOnePort(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	n1 := sourceOpener(t, "n1", now)(a.IssueNode("n1", nil, caStart))
	alice := sourceOpener(t, "", now)(a.IssueUser("alice", caStart))
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var plaintext atomic.Bool
	plaintext.Store(true)
	l := secure.Listen(socket.Listener{Listener: inner}, secure.Port{TLS: n1.ConfigFromClients(), AllowsPlaintext: plaintext.Load}, slog.New(slog.DiscardHandler))
	defer l.Close()
	dial := func() net.Conn {
		conn, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return conn
	}

	idle := dial() // must not delay the others
	plain := dial()
	sendText(t, plain, "kvd")
	accepted := acceptConn(t, l)
	if receiveText(t, accepted, 3) != "kvd" {
		t.Error("the first byte is lost")
	}
	if _, ok := accepted.(interface{ CloseWrite() error }); !ok {
		t.Errorf("plaintext comes as a %T, not as package socket made it", accepted)
	}

	conn := dial()
	go func() {
		if secured, err := secure.HandshakeAsClient(t.Context(), conn, alice.ConfigToServer("n1")); err == nil {
			_, _ = secured.Write([]byte("kvd"))
		}
	}()
	accepted = acceptConn(t, l)
	if text := receiveText(t, accepted, 3); text != "kvd" || secure.PeerOf(accepted).User != "alice" {
		t.Errorf("%v says %q over TLS", secure.PeerOf(accepted), text)
	}

	plaintext.Store(false)
	sendText(t, idle, "GET / HTTP/1.1\r\n\r\n")
	response, err := io.ReadAll(idle)
	if err != nil || !strings.Contains(string(response), "This port requires TLS") {
		t.Errorf("plaintext got the response %q: %v", response, err)
	}
	requireError(t, secure.CheckTLSRequired(response), secure.ErrPlaintext, "requires TLS", "specify the cluster's CA")
}

// TestHTTPVersionsOnOnePort: a port for HTTP/2 and HTTP/1.1 distinguishes them, with and without TLS. Programs such as
// curl, which support both, get HTTP/1.1. gRPC only offers HTTP/2.
func TestHTTPVersionsOnOnePort(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	n1 := sourceOpener(t, "n1", now)(a.IssueNode("n1", nil, caStart))
	alice := sourceOpener(t, "", now)(a.IssueUser("alice", caStart))
	for name, cfg := range map[string]*tls.Config{"TLS": n1.ConfigFromClients(secure.ProtoHTTP1, secure.ProtoHTTP2), "plaintext": nil} {
		inner, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		port := secure.Port{TLS: cfg, AllowsPlaintext: func() bool { return true }, DetectHTTP1: true}
		l := secure.Listen(socket.Listener{Listener: inner}, port, slog.New(slog.DiscardHandler))
		defer l.Close()

		dial := func(protocols ...string) net.Conn {
			conn, err := net.Dial("tcp", l.Addr().String())
			if err == nil && cfg != nil {
				to := alice.ConfigToServer("n1")
				to.NextProtos = protocols
				conn, err = secure.HandshakeAsClient(t.Context(), conn, to)
			}
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close() })
			return conn
		}

		for _, protocols := range [][]string{{secure.ProtoHTTP1}, {secure.ProtoHTTP2, secure.ProtoHTTP1}, nil} {
			for _, request := range []string{"GET /health HTTP/1.1", "POST /v3/kv/range HTTP/1.1", "PUT / HTTP/1.1"} {
				sendText(t, dial(protocols...), request)
				conn := acceptConn(t, l)
				if got := receiveText(t, conn, len(request)); got != request || !secure.SpeaksHTTP1(conn) {
					t.Errorf("%s, %v: %q comes as %q, HTTP/1.1: %t", name, protocols, request, got, secure.SpeaksHTTP1(conn))
				}
			}
		}

		conn := dial(secure.ProtoHTTP2)
		sendText(t, conn, "P")
		sendText(t, conn, "RI * HTTP/2.0\r\n")
		accepted := acceptConn(t, l)
		if got := receiveText(t, accepted, 5); got != "PRI *" || secure.SpeaksHTTP1(accepted) {
			t.Errorf("%s: HTTP/2 begins with %q, HTTP/1.1: %t", name, got, secure.SpeaksHTTP1(accepted))
		}
	}
}

func acceptConn(t *testing.T, l net.Listener) net.Conn {
	t.Helper()
	conn, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func sendText(t *testing.T, conn net.Conn, text string) {
	t.Helper()
	if _, err := io.WriteString(conn, text); err != nil {
		t.Fatal(err)
	}
}

func receiveText(t *testing.T, conn net.Conn, n int) string {
	t.Helper()
	b := make([]byte, n)
	if _, err := io.ReadFull(conn, b); err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// TestClientWithTLSOnPlaintextPort: a client with TLS gets a clear error if the port has no TLS.
func TestClientWithTLSOnPlaintextPort(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	alice := sourceOpener(t, "", now)(a.IssueUser("alice", caStart))
	clientConn, serverConn := net.Pipe()
	go func() {
		_, _ = serverConn.Read(make([]byte, 4<<10))
		_, _ = serverConn.Write([]byte("\x00\x00\x12\x04\x00 settings of HTTP/2"))
		serverConn.Close()
	}()
	_, err := secure.HandshakeAsClient(t.Context(), clientConn, alice.ConfigToServer("n1"))
	requireError(t, err, secure.ErrPlaintext, "does not use TLS")
}

// TestManyConcurrentClients: after a restart, all clients that connect concurrently are accepted, although the number of
// concurrent handshakes is limited.
func TestManyConcurrentClients(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	f, g := requireFiles(t)(a.IssueNode("n1", nil, caStart)), requireFiles(t)(a.IssueUser("alice", caStart))
	synctest.Test(t, func(t *testing.T) {
		n1, alice := sourceOpener(t, "n1", now)(f, nil), sourceOpener(t, "", now)(g, nil)
		network := memnet.New()
		inner, err := network.Host("n1").Listen("tcp", "n1:7400")
		if err != nil {
			t.Fatal(err)
		}
		l := secure.Listen(inner, secure.Port{TLS: n1.ConfigFromClients()}, slog.New(slog.DiscardHandler))
		defer l.Close()
		go func() {
			for {
				if _, err := l.Accept(); err != nil {
					return
				}
			}
		}()

		const crowd = 256 + 10 // the last ones wait to be accepted
		done := make(chan error, crowd)
		for range crowd {
			conn, err := network.Host("client").Dial(t.Context(), "n1:7400")
			if err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			go func() {
				time.Sleep(100 * time.Millisecond) // until all are there
				_, err := secure.HandshakeAsClient(t.Context(), conn, alice.ConfigToServer("n1"))
				done <- err
			}()
		}

		for range crowd {
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
	})
}

// TestIdleConnections: connections without data are closed after a while. While there are too many of them, further ones
// are rejected within a second.
func TestIdleConnections(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	f := requireFiles(t)(a.IssueNode("n1", nil, caStart))
	synctest.Test(t, func(t *testing.T) {
		n1 := sourceOpener(t, "n1", now)(f, nil)
		network := memnet.New()
		inner, err := network.Host("n1").Listen("tcp", "n1:7400")
		if err != nil {
			t.Fatal(err)
		}
		l := secure.Listen(inner, secure.Port{TLS: n1.ConfigFromClients()}, slog.New(slog.DiscardHandler))

		began := time.Now()
		const most = 256
		closed := make(chan time.Duration, most+1)
		for i := range most + 1 {
			conn, err := network.Host("client").Dial(t.Context(), "n1:7400")
			if err != nil {
				t.Fatal(err)
			}
			if i%2 == 0 {
				sendText(t, conn, "\x16") // the rest never comes
			}
			synctest.Wait()
			go func() {
				_, _ = io.Copy(io.Discard, conn)
				closed <- time.Since(began)
			}()
		}

		if first := <-closed; first > time.Second {
			t.Errorf("a connection too many is closed after %v", first)
		}
		for range most {
			if after := <-closed; after < 10*time.Second || after > 11*time.Second {
				t.Fatalf("an idle connection is closed after %v", after)
			}
		}

		if err := l.Close(); err != nil {
			t.Error(err)
		}
		if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("accept after Close: %v", err)
		}
	})
}

// TestRejectionsAreLoggedOnce: a client that keeps connecting without TLS is logged every 10 seconds, and another client
// separately.
func TestRejectionsAreLoggedOnce(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	f := requireFiles(t)(a.IssueNode("n1", nil, caStart))
	synctest.Test(t, func(t *testing.T) {
		n1 := sourceOpener(t, "n1", now)(f, nil)
		network := memnet.New()
		inner, err := network.Host("n1").Listen("tcp", "n1:7400")
		if err != nil {
			t.Fatal(err)
		}
		var log bytes.Buffer
		l := secure.Listen(inner, secure.Port{TLS: n1.ConfigFromClients()}, slog.New(slog.NewTextHandler(&log, nil)))

		connect := func(client string, times int) (lines int) {
			t.Helper()
			for range times {
				conn, err := network.Host(client).Dial(t.Context(), "n1:7400")
				if err != nil {
					t.Fatal(err)
				}
				sendText(t, conn, "PRI * HTTP/2.0\r\n")
				_, _ = io.Copy(io.Discard, conn)
				conn.Close()
			}
			synctest.Wait()
			return strings.Count(log.String(), "rejected connection")
		}

		if lines := connect("a", 50); lines != 1 {
			t.Errorf("50 connections of one client have %d lines in the log:\n%s", lines, log.String())
		}
		if lines := connect("b", 1); lines != 2 {
			t.Errorf("with another client there are %d lines", lines)
		}
		time.Sleep(11 * time.Second)
		if lines := connect("a", 5); lines != 3 {
			t.Errorf("after 11 seconds there are %d lines", lines)
		}
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	})
}

// TestReloadInterval: new certificates in the directory are loaded within 10 seconds.
func TestReloadInterval(t *testing.T) {
	a := newAuthority(t, caStart)
	now := newClock(caStart)
	dir := t.TempDir()
	writeFiles(t, dir, requireFiles(t)(a.IssueNode("n1", nil, caStart)))
	synctest.Test(t, func(t *testing.T) {
		n1 := openSource(t, secure.Config{Read: secure.DirReader(dir), Node: "n1", WallClock: now.now})
		now.set(caStart.Add(time.Hour))
		writeFiles(t, dir, requireFiles(t)(a.IssueNode("n1", nil, now.now())))
		time.Sleep(10 * time.Second)
		synctest.Wait()
		if want := now.now().Add(365 * 24 * time.Hour); !n1.Expires().Equal(want) {
			t.Errorf("the certificate ends %v, want %v", n1.Expires(), want)
		}
	})
}

// scriptedConn is a connection that delivers fixed bytes.
type scriptedConn struct {
	net.Conn
	in io.Reader
}

func (c scriptedConn) Read(b []byte) (int, error)  { return c.in.Read(b) }
func (c scriptedConn) Write(b []byte) (int, error) { return len(b), nil }
func (c scriptedConn) Close() error                { return nil }
func (c scriptedConn) RemoteAddr() net.Addr        { return memnet.Addr{Host: "client", Port: 1} }

// FuzzFirstBytes: plaintext arrives complete whatever it begins with, and no connection counts as TLS without a handshake.
func FuzzFirstBytes(f *testing.F) {
	for _, text := range []string{
		"", "k", "kvd\x01", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "GET / HTTP/1.1\r\n\r\n", "\x16",
		"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x03", "\x15\x03\x03\x00\x02\x02\x0a", "\x80\x2e\x01",
	} {
		f.Add([]byte(text))
	}

	s := fuzzServerConfig(f)
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, plaintext := range []bool{true, false} {
			port := secure.Port{TLS: s, AllowsPlaintext: func() bool { return plaintext }}
			conn, err := port.Accept(context.Background(), scriptedConn{in: bytes.NewReader(data)})
			if letIn := plaintext && len(data) > 0 && data[0] != 0x16; letIn != (err == nil) {
				t.Fatalf("%q, plaintext %v: %v", data, plaintext, err)
			}
			if err != nil {
				continue
			}

			if got, err := io.ReadAll(conn); err != nil || !bytes.Equal(got, data) {
				t.Fatalf("%q arrives as %q: %v", data, got, err)
			}
			if _, ok := conn.(*tls.Conn); ok || secure.PeerOf(conn).String() != (secure.Identity{}).String() {
				t.Fatalf("%q gives %v", data, secure.PeerOf(conn))
			}
		}
	})
}
