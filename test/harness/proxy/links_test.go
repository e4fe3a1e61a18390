package proxy

import (
	"errors"
	"io"
	"net"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// waitTimeout bounds the wait for an expected event. silenceTime is how long a test waits to see that nothing happens.
const (
	waitTimeout = 10 * time.Second
	silenceTime = 50 * time.Millisecond
)

// network has the hosts a and b, and a link in each direction.
type network struct {
	t         *testing.T
	links     *Links
	dialAddrs map[string]string       // address of the link to the other host, by host
	listeners map[string]net.Listener // by host
}

func newNetwork(t *testing.T) *network {
	n := &network{t: t, links: New(), dialAddrs: map[string]string{}, listeners: map[string]net.Listener{}}
	t.Cleanup(n.links.Close)
	for _, d := range [][2]string{{"a", "b"}, {"b", "a"}} {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { ln.Close() })
		n.listeners[d[1]] = ln
		n.dialAddrs[d[0]], err = n.links.Open(t.Context(), d[0], d[1], ln.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
	}
	return n
}

// dial connects from a host to the other one.
func (n *network) dial(from string) net.Conn {
	n.t.Helper()
	conn, err := net.Dial("tcp", n.dialAddrs[from])
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() { conn.Close() })
	return conn
}

// accept returns the next connection to a host.
func (n *network) accept(to string, within time.Duration) (net.Conn, error) {
	ln := n.listeners[to].(*net.TCPListener)
	ln.SetDeadline(time.Now().Add(within))
	conn, err := ln.Accept()
	if err == nil {
		n.t.Cleanup(func() { conn.Close() })
	}
	return conn, err
}

// connect returns both ends of a connection between two hosts.
func (n *network) connect(from, to string) (near, far net.Conn) {
	n.t.Helper()
	near = n.dial(from)
	far, err := n.accept(to, waitTimeout)
	if err != nil {
		n.t.Fatal(err)
	}
	return near, far
}

// awaitCondition waits until a condition is true. desc describes the condition in the error message.
func (n *network) awaitCondition(desc string, condition func() bool) {
	n.t.Helper()
	poll.Eventually(n.t, waitTimeout, time.Millisecond, poll.True(desc, condition))
}

// sawClose reports whether the link to a host has noticed that a connection was closed by the host that made it.
func (n *network) sawClose(to string) bool {
	n.links.mu.Lock()
	defer n.links.mu.Unlock()
	for _, k := range n.links.links {
		k.mu.Lock()
		defer k.mu.Unlock()
		for c := range k.conns {
			if k.toHost == to && c.toFar != nil && c.toFar.ended.Load() {
				return true
			}
		}
	}
	return false
}

func send(t *testing.T, to net.Conn, text string) {
	t.Helper()
	if _, err := io.WriteString(to, text); err != nil {
		t.Fatal(err)
	}
}

func receive(t *testing.T, from net.Conn, want string) {
	t.Helper()
	from.SetReadDeadline(time.Now().Add(waitTimeout))
	got := make([]byte, len(want))
	if _, err := io.ReadFull(from, got); err != nil || string(got) != want {
		t.Fatalf("received %q, %v; want %q", got, err, want)
	}
}

func receiveNothing(t *testing.T, from net.Conn) {
	t.Helper()
	from.SetReadDeadline(time.Now().Add(silenceTime))
	if n, err := from.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("received %d bytes, %v; want nothing", n, err)
	}
}

// TestBlock: Block holds back one direction of all connections between two hosts, and not the other direction.
func TestBlock(t *testing.T) {
	n := newNetwork(t)
	a1, b1 := n.connect("a", "b")
	b2, a2 := n.connect("b", "a")
	n.links.Block("a", "b")
	send(t, a1, "first")
	send(t, a2, "second")
	send(t, b1, "answer")
	send(t, b2, "other")
	receive(t, a1, "answer")
	receive(t, a2, "other")
	receiveNothing(t, b1)
	receiveNothing(t, b2)
	n.links.Unblock("a", "b")
	receive(t, b1, "first")
	receive(t, b2, "second")
}

// TestBlockedClose: Block also holds back the end of a connection.
func TestBlockedClose(t *testing.T) {
	n := newNetwork(t)
	a, b := n.connect("a", "b")
	n.links.Block("a", "b")
	send(t, a, "last")
	a.Close()
	receiveNothing(t, b)
	n.links.Unblock("a", "b")
	receive(t, b, "last")
	b.SetReadDeadline(time.Now().Add(waitTimeout))
	if _, err := b.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("after the sender has closed: %v", err)
	}
}

// TestBlockedDial: a connection through a blocked link arrives after Unblock, unless it was closed before.
func TestBlockedDial(t *testing.T) {
	n := newNetwork(t)
	n.links.Block("a", "b")
	n.dial("a").Close()
	n.awaitCondition("the link has noticed the close", func() bool { return n.sawClose("b") })
	a := n.dial("a")
	send(t, a, "hello")
	if _, err := n.accept("b", silenceTime); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("accepted through a blocked link: %v", err)
	}
	n.links.Unblock("a", "b")
	b, err := n.accept("b", waitTimeout)
	if err != nil {
		t.Fatal(err)
	}
	receive(t, b, "hello")
	if _, err := n.accept("b", silenceTime); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a connection that was closed before arrived: %v", err)
	}
}

// TestBlockedBytesAreBounded: a blocked link holds a bounded amount of data, so the sender has to wait at last.
func TestBlockedBytesAreBounded(t *testing.T) {
	n := newNetwork(t)
	a, _ := n.connect("a", "b")
	n.links.Block("a", "b")
	a.SetWriteDeadline(time.Now().Add(waitTimeout))
	const limit = 64 << 20 // more than the link and the sockets hold
	sent, buf := 0, make([]byte, 1<<20)
	for sent < limit {
		a.SetWriteDeadline(time.Now().Add(silenceTime))
		m, err := a.Write(buf)
		sent += m
		if err != nil {
			return
		}
	}
	t.Errorf("the link accepted %d bytes", sent)
}

// TestDelay: Delay delays only one direction, and can be changed while data is under way.
func TestDelay(t *testing.T) {
	n := newNetwork(t)
	a, b := n.connect("a", "b")
	const delay = 100 * time.Millisecond
	n.links.Delay("a", "b", delay)
	start := time.Now()
	send(t, a, "slow")
	send(t, b, "fast")
	receive(t, a, "fast")
	receive(t, b, "slow")
	if elapsed := time.Since(start); elapsed < delay {
		t.Errorf("the answers took %v, want at least %v", elapsed, delay)
	}
	n.links.Delay("a", "b", time.Hour)
	send(t, a, "later")
	receiveNothing(t, b)
	n.links.Delay("a", "b", 0)
	receive(t, b, "later")
}

// TestLose: a link that loses data delays some of it. All data arrives, in order.
func TestLose(t *testing.T) {
	n := newNetwork(t)
	a, b := n.connect("a", "b")
	const later = 20 * time.Millisecond
	n.links.SetLoss("a", "b", 10, later)
	late := 0
	for range 200 {
		start := time.Now()
		send(t, a, "on its way")
		receive(t, b, "on its way")
		if time.Since(start) >= later {
			late++
		}
	}
	if late == 0 || late == 200 {
		t.Errorf("%d of 200 messages were late, want some", late)
	}
}

// TestReset: Reset breaks existing connections at both ends, even if their data is held back. Later connections work.
func TestReset(t *testing.T) {
	n := newNetwork(t)
	a1, b1 := n.connect("a", "b")
	b2, a2 := n.connect("b", "a")
	n.links.Block("a", "b")
	send(t, a1, "lost")
	n.links.Reset("a", "b")
	for i, conn := range []net.Conn{a1, b1, a2, b2} {
		conn.SetReadDeadline(time.Now().Add(waitTimeout))
		if m, err := conn.Read(make([]byte, 1)); m > 0 || err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("connection %d: %d bytes, %v", i, m, err)
		}
	}
	n.links.Unblock("a", "b")
	a, b := n.connect("a", "b")
	send(t, a, "again")
	receive(t, b, "again")
}

// TestRefusedConnection: if the target refuses a connection, the dialling host gets an error.
func TestRefusedConnection(t *testing.T) {
	n := newNetwork(t)
	n.listeners["b"].Close()
	a, err := net.Dial("tcp", n.dialAddrs["a"])
	if err != nil {
		return // the connection was refused immediately
	}
	defer a.Close()
	a.SetReadDeadline(time.Now().Add(waitTimeout))
	if _, err := a.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("read from a refused connection: %v", err)
	}
}

// TestReceiverDies: if the receiver resets a connection, the sender gets an error.
func TestReceiverDies(t *testing.T) {
	n := newNetwork(t)
	a, b := n.connect("a", "b")
	b.(*net.TCPConn).SetLinger(0)
	b.Close()
	a.SetReadDeadline(time.Now().Add(waitTimeout))
	if _, err := a.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("after the peer's reset: %v", err)
	}
}

// TestCloseWhileBlocked: Close does not wait for data that is held back.
func TestCloseWhileBlocked(t *testing.T) {
	n := newNetwork(t)
	a, _ := n.connect("a", "b")
	n.links.Block("a", "b")
	n.links.Block("b", "a")
	send(t, a, "held")
	n.dial("a")
	n.links.Close()
	if _, err := net.Dial("tcp", n.dialAddrs["a"]); err == nil {
		t.Error("a closed link accepts connections")
	}
}

// TestOpenShared: a shared link distinguishes the hosts that dial it, and resets connections of unknown hosts.
func TestOpenShared(t *testing.T) {
	n := newNetwork(t)
	var source atomic.Pointer[string]
	addr, err := n.links.OpenShared(t.Context(), "b", n.listeners["b"].Addr().String(), func(net.Conn) (string, error) {
		if from := source.Load(); from != nil {
			return *from, nil
		}
		return "", errors.New("unknown host")
	})
	if err != nil {
		t.Fatal(err)
	}
	if unknown, err := net.Dial("tcp", addr); err == nil { // otherwise it was reset immediately
		defer unknown.Close()
		unknown.SetReadDeadline(time.Now().Add(waitTimeout))
		if _, err := unknown.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("read from a connection of an unknown host: %v", err)
		}
	}

	ends := map[string][2]net.Conn{}
	for _, from := range []string{"a", "c"} {
		source.Store(&from)
		near, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer near.Close()
		far, err := n.accept("b", waitTimeout)
		if err != nil {
			t.Fatal(err)
		}
		ends[from] = [2]net.Conn{near, far}
	}

	n.links.Block("a", "b")
	for from, end := range ends {
		send(t, end[0], "from "+from)
		send(t, end[1], "to "+from)
		receive(t, end[0], "to "+from)
	}
	receive(t, ends["c"][1], "from c")
	receiveNothing(t, ends["a"][1])

	n.links.Reset("b", "a")
	ends["a"][0].SetReadDeadline(time.Now().Add(waitTimeout))
	if _, err := ends["a"][0].Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("after the reset: %v", err)
	}
	send(t, ends["c"][0], "still")
	receive(t, ends["c"][1], "still")
}

// TestTraffic: data that is held back counts as sent, and not as delivered.
func TestTraffic(t *testing.T) {
	n := newNetwork(t)
	a, b := n.connect("a", "b")
	send(t, a, "12345")
	receive(t, b, "12345")
	n.links.Block("a", "b")
	send(t, a, "678")
	want := Traffic{Sent: 8, Delivered: 5}
	n.awaitCondition("all data is counted", func() bool { return n.links.Traffic("a", "b") == want })
	receiveNothing(t, b)
	if got := n.links.Traffic("a", "b"); got != want {
		t.Errorf("from a to b: %+v, want %+v", got, want)
	}
	if got := n.links.Traffic("b", "a"); got != (Traffic{}) {
		t.Errorf("from b to a: %+v, want nothing", got)
	}
}
