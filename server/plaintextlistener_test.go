package server

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestPlainConnectionsAreClosed: once a cluster requires TLS, all connections without it are closed, old and new. The list
// of connections does not keep those that have ended.
func TestPlainConnectionsAreClosed(t *testing.T) {
	network := memnet.New()
	inner, err := network.Host("n1").Listen("tcp", "n1:7400")
	if err != nil {
		t.Fatal(err)
	}
	var allowed atomic.Bool
	allowed.Store(true)
	l := &plaintextListener{Listener: inner, acceptsPlaintext: allowed.Load}
	defer l.Close()

	connect := func() (client, accepted net.Conn) {
		t.Helper()
		client, err := network.Host("client").Dial(t.Context(), "n1:7400")
		if err != nil {
			t.Fatal(err)
		}
		accepted, err = l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		return client, accepted
	}

	old, _ := connect()
	for range 10 * minPruneConns {
		_, gone := connect()
		gone.Close()
	}
	if n := len(l.conns); n > 2*minPruneConns {
		t.Errorf("%d connections are kept, and one is open", n)
	}

	allowed.Store(false)
	l.closeAll()
	late, _ := connect()
	for name, conn := range map[string]net.Conn{"old": old, "late": late} {
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("the %s connection: %v, want that it has ended", name, err)
		}
	}
}
