package kvdtest

import (
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"time"
)

// TestStopAndRestart: a cluster serves while one node is stopped. Even after all have stopped, they restart one by one with
// their data and addresses.
func TestStopAndRestart(t *testing.T) {
	c := Start(t, Nodes(3), Shards(1), Gateways())
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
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
	brief, cancelBrief := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancelBrief()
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

	const headers = " HTTP/1.0\r\nHost: localhost\r\n\r\n"
	for _, port := range []struct{ addr, request, want string }{
		{addrs.HTTP, "GET /ui/" + headers, "200 OK"},
		{addrs.Etcd, "GET /version" + headers, "etcdserver"},
		{addrs.Consul, "GET /v1/status/peers" + headers, ":8300"},
		{addrs.ZooKeeper, "ruok", "imok"},
	} {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", port.addr)
		check(err)
		check(conn.SetDeadline(time.Now().Add(time.Minute)))
		_, err = io.WriteString(conn, port.request)
		check(err)
		if got, err := io.ReadAll(conn); !strings.Contains(string(got), port.want) {
			t.Errorf("%q: got %q, %v, want %q", port.request, got, err, port.want)
		}
		conn.Close()
	}

	check(c.Close())
	if err := c.RestartNode(ctx, 2); err == nil {
		t.Error("restart after Close: got nil, want an error")
	}
}
