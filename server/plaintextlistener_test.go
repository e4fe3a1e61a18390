package server

import (
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/internal/connlimit"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestPlainConnectionsAreClosed: once a cluster requires TLS, all connections without it are closed, old and new. The list
// of connections does not keep those that have ended, and pruning it does not affect the others.
func TestPlainConnectionsAreClosed(t *testing.T) {
	network := memnet.New()
	inner, err := network.Host("n1").Listen("tcp", "n1:7400")
	if err != nil {
		t.Fatal(err)
	}
	var allowed atomic.Bool
	allowed.Store(true)
	limited := connlimit.New(inner, "client", connlimit.ClientFileSixteenths, nil /* counter */, slog.New(slog.DiscardHandler))
	limited.Memory = gateway.NewMemory(nil, "test").Watches
	l := &plaintextListener{Listener: limited, acceptsPlaintext: allowed.Load}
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

	old, stalled := connect()
	if err := stalled.SetWriteDeadline(time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}
	for range 10 * minPruneConns {
		_, gone := connect()
		gone.Close()
	}
	if n := len(l.conns); n > 2*minPruneConns {
		t.Errorf("%d connections are kept, and one is open", n)
	}
	if _, err := stalled.Write([]byte("x")); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("write after the deadline: got %v, want a timeout", err)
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
