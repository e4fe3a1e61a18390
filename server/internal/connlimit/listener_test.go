package connlimit

import (
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// newTestListener returns a listener on loopback, and its log.
func newTestListener(t *testing.T) (*Listener, *strings.Builder) {
	t.Helper()
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { inner.Close() })
	var logged strings.Builder
	return New(inner, "client", ClientFileSixteenths, new(HostConnCounter), slog.New(slog.NewTextHandler(&logged, nil))), &logged
}

// dial connects to a listener, and sends it a text.
func dial(t *testing.T, l *Listener, says string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	if _, err := io.WriteString(conn, says); err != nil {
		t.Fatal(err)
	}
	return conn
}

// isClosedWithin reports whether the other side closes a connection within a time.
func isClosedWithin(t *testing.T, conn net.Conn, soon time.Duration) bool {
	t.Helper()
	if err := conn.SetReadDeadline(time.Now().Add(soon)); err != nil {
		t.Fatal(err)
	}
	_, err := conn.Read(make([]byte, 1))
	return err != nil && !errors.Is(err, os.ErrDeadlineExceeded)
}

// TestConnectionsLeaveFiles: connections beyond the limit are closed and counted, but logged only once. When files are free
// again, new connections are accepted.
func TestConnectionsLeaveFiles(t *testing.T) {
	l, logged := newTestListener(t)
	bound := l.maxFiles.Load()
	if limit := OpenFilesLimit(); bound < 1 || bound >= limit {
		t.Errorf("the bound is %d of %d open files", bound, limit)
	}

	l.maxFiles.Store(0)
	excess := []net.Conn{dial(t, l, ""), dial(t, l, "")}
	accepted := make(chan net.Conn)
	go func() {
		conn, err := l.Accept()
		if err != nil {
			t.Error(err)
		}
		accepted <- conn
	}()
	for _, conn := range excess {
		if !isClosedWithin(t, conn, poll.Timeout()) {
			t.Error("a connection beyond the bound is not closed")
		}
	}

	l.maxFiles.Store(bound)
	dial(t, l, "")
	(<-accepted).Close()
	if n := strings.Count(logged.String(), "rejecting connections"); n != 1 {
		t.Errorf("the log has the message %d times:\n%s", n, logged)
	}
}

// TestCloseUnusedConnections: a port that closes does not wait for the first bytes of unused connections.
func TestCloseUnusedConnections(t *testing.T) {
	l, _ := newTestListener(t)
	var ours []net.Conn
	accept := func() {
		conn, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		ours = append(ours, conn)
	}

	unused := dial(t, l, "")
	accept()
	speaking := dial(t, l, "hello")
	accept()
	if _, err := io.ReadFull(ours[1], make([]byte, len("hello"))); err != nil {
		t.Fatal(err)
	}

	l.CloseUnusedConns()
	if !isClosedWithin(t, unused, poll.Timeout()) {
		t.Error("the idle connection is open")
	}
	if isClosedWithin(t, speaking, 10*time.Millisecond) {
		t.Error("the other connection is closed")
	}

	late := dial(t, l, "")
	go func() { _, _ = l.Accept() }()
	if !isClosedWithin(t, late, poll.Timeout()) {
		t.Error("a connection is accepted after that")
	}
}

// TestConnectionsPerHost: a host that keeps opening connections is rejected before file descriptors run out. Other hosts
// are still accepted, and so is this one once it has closed some.
func TestConnectionsPerHost(t *testing.T) {
	const greedy, other = "127.0.0.2", "127.0.0.3"
	loopback.Require(t, greedy, other)

	l, logged := newTestListener(t)
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			t.Cleanup(func() { conn.Close() })
			go func() {
				_, _ = io.WriteString(conn, "!")
				_, _ = io.Copy(io.Discard, conn)
				conn.Close()
			}()
		}
	}()

	// dialFrom connects from an address, and reports whether the connection was accepted.
	dialFrom := func(host string) (net.Conn, bool) {
		conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}).Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		_, err = conn.Read(make([]byte, 1))
		return conn, err == nil
	}

	first, _ := dialFrom(greedy)
	l.maxFiles.Store(descriptor(first.(*net.TCPConn)) + 100)
	open := []net.Conn{first}
	for {
		conn, in := dialFrom(greedy)
		if !in {
			break
		}
		open = append(open, conn)
	}
	if len(open) < 30 || len(open) > 50 { // both ends take a file
		t.Errorf("one host has %d connections, with 100 files for both ends", len(open))
	}

	left := func() int {
		l.hostConnCounter.mu.Lock()
		defer l.hostConnCounter.mu.Unlock()
		return l.hostConnCounter.openByHost[greedy]
	}
	if n := left(); n != len(open) {
		t.Errorf("%d connections count, and %d are open", n, len(open))
	}
	if _, in := dialFrom(other); !in {
		t.Error("another host is rejected alongside it")
	}
	if !strings.Contains(logged.String(), "host="+greedy) {
		t.Errorf("the log does not name the host:\n%s", logged)
	}

	for _, conn := range open {
		conn.Close()
	}
	for deadline := time.Now().Add(poll.Timeout()); left() > 0; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%d closed connections still count", left())
		}
	}
	if _, in := dialFrom(greedy); !in {
		t.Error("the host is rejected after it has closed its connections")
	}
}
