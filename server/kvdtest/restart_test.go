package kvdtest

import (
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestStopAndRestart: a cluster serves while one node is stopped. Even after all have stopped, they restart one by one with
// their data and addresses.
func TestStopAndRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, host := inMemory()
		c := Start(t, Nodes(3), Shards(1), Gateways(), network)
		ctx := poll.Context(t)
		check := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		addrs := c.Addrs(0)

		check(c.StopNode(ctx, 0))
		_, err := c.Client().Put(ctx, "key", []byte("value"))
		check(err)
		for i := range 3 {
			check(c.StopNode(ctx, i))
		}
		brief := poll.Expiring(t, 100*time.Millisecond)
		if _, err := c.Client().Get(brief, "key"); err == nil {
			t.Error("get from a stopped cluster: got nil, want an error")
		}

		// Node 0 restarts twice: while stopped, and while running.
		for _, i := range []int{0, 1, 0} {
			check(c.RestartNode(ctx, i))
		}
		kv, err := c.Client().Get(ctx, "key")
		check(err)
		if string(kv.Value) != "value" {
			t.Errorf("got %q, want value", kv.Value)
		}

		checkPorts(t, addrs, host.Dial)

		check(c.Close())
		if err := c.RestartNode(ctx, 2); err == nil {
			t.Error("restart after Close: got nil, want an error")
		}
	})
}

// TestRestartOnLoopback: a restarted node gets its TCP ports back.
func TestRestartOnLoopback(t *testing.T) {
	c := Start(t, Shards(1), Gateways())
	addrs := c.Addrs(0)
	if err := c.RestartNode(poll.Context(t), 0); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Client().Put(poll.Context(t), "key", nil); err != nil {
		t.Fatal(err)
	}
	checkPorts(t, addrs, func(ctx context.Context, addr string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	})
}

// checkPorts checks that the HTTP port and each gateway respond.
func checkPorts(t *testing.T, addrs Addrs, dial func(context.Context, string) (net.Conn, error)) {
	t.Helper()
	const headers = " HTTP/1.0\r\nHost: localhost\r\n\r\n"
	for _, port := range []struct{ addr, request, want string }{
		{addrs.HTTP, "GET /ui/" + headers, "200 OK"},
		{addrs.Etcd, "GET /version" + headers, "etcdserver"},
		{addrs.Consul, "GET /v1/status/peers" + headers, ":8300"},
		{addrs.ZooKeeper, "ruok", "imok"},
	} {
		conn, err := dial(poll.Context(t), port.addr)
		if err != nil {
			t.Fatal(err)
		}
		if err := conn.SetDeadline(time.Now().Add(poll.Timeout())); err != nil {
			t.Fatal(err)
		}
		if _, err := io.WriteString(conn, port.request); err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(conn); !strings.Contains(string(got), port.want) {
			t.Errorf("%q: got %q, %v, want %q", port.request, got, err, port.want)
		}
		conn.Close()
	}
}
