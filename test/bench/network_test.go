package main

import (
	"context"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/proxy"
)

// pair is a network with the nodes a and b and a connection from a to b. This process is both nodes.
type pair struct {
	t       *testing.T
	network *network
	a, b    net.Conn
}

func newPair(t *testing.T) *pair {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()

	a := &node{name: "a"}
	a.pid.Store(int64(os.Getpid()))
	var addrs []string
	n, err := newNetwork([]string{"b", "a"}, func(links *proxy.Links) error {
		addrs, err = sharedLinks(context.Background(), links, []string{"b"}, []string{ln.Addr().String()}, nodes{{name: "b"}, a})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(n.close)

	p := &pair{t: t, network: n}
	p.a, err = net.Dial("tcp", addrs[0])
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.a.Close() })

	if err := ln.(*net.TCPListener).SetDeadline(time.Now().Add(10 * time.Second)); err != nil {
		t.Fatal(err)
	}
	p.b, err = ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.b.Close() })
	return p
}

// send sends a byte, and waits until it has arrived. If the route is cut, send waits until the proxy has accepted the
// byte.
func (p *pair) send(from, to net.Conn, cut bool) {
	p.t.Helper()
	if _, err := io.WriteString(from, "x"); err != nil {
		p.t.Fatal(err)
	}
	if cut {
		time.Sleep(cutSettle) // time for the proxy to accept the byte
		return
	}
	if err := to.SetReadDeadline(time.Now().Add(10 * time.Second)); err != nil {
		p.t.Fatal(err)
	}
	if _, err := io.ReadFull(to, make([]byte, 1)); err != nil {
		p.t.Fatal(err)
	}
	time.Sleep(cutSettle) // the proxy counts the byte only after writing it
}

// TestRestoreDetectsUselessCut: a cut is effective if it holds back data in one direction while the other direction
// works. restore returns an error for any other cut.
func TestRestoreDetectsUselessCut(t *testing.T) {
	p := newPair(t)
	if err := p.network.cut(0, inbound); err == nil {
		t.Error("cut succeeded, although the network had carried nothing")
	}

	for _, c := range []struct {
		label     string
		cut, ack  bool
		effective bool
	}{
		{"effective cut", true, true, true},
		{"nothing sent", false, true, false},
		{"nothing on the opposite route", true, false, false},
	} {
		p.send(p.a, p.b, false)
		p.send(p.b, p.a, false)
		if err := p.network.cut(0, inbound); err != nil {
			t.Fatalf("%s: %v", c.label, err)
		}

		if c.cut {
			p.send(p.a, p.b, true)
		}
		if c.ack {
			p.send(p.b, p.a, false)
		}

		if err := p.network.restore(); (err == nil) != c.effective {
			t.Errorf("%s: %v", c.label, err)
		}
		if c.cut {
			p.send(p.a, p.b, false) // together with the byte that was held back
			if _, err := io.ReadFull(p.b, make([]byte, 1)); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// TestRestoreDetectsLeakyCut: restore returns an error if data passed a cut route.
func TestRestoreDetectsLeakyCut(t *testing.T) {
	p := newPair(t)
	p.send(p.a, p.b, false)
	p.send(p.b, p.a, false)
	if err := p.network.cut(0, inbound); err != nil {
		t.Fatal(err)
	}
	p.network.links.Unblock("a", "b")
	p.send(p.a, p.b, false)
	p.send(p.b, p.a, false)
	if err := p.network.restore(); err == nil {
		t.Error("restore returned no error, although a byte passed the cut route")
	}
}
