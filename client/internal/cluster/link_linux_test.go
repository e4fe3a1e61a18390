package cluster

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
)

// writeCountingConn counts the writes that go through its Write method.
type writeCountingConn struct {
	*net.TCPConn
	writes *atomic.Int64
}

func (c writeCountingConn) Write(b []byte) (int, error) {
	c.writes.Add(1)
	return c.TCPConn.Write(b)
}

// TestDisableRawSyscalls: with the option, the client uses the methods of a TCP connection. Without it, it bypasses them.
func TestDisableRawSyscalls(t *testing.T) {
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	for _, disable := range []bool{false, true} {
		var writes atomic.Int64
		c := unstartedCluster(&sharedState{cfg: Config{DisableRawSyscalls: disable, Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
			if err != nil {
				return nil, err
			}
			return writeCountingConn{conn.(*net.TCPConn), &writes}, nil
		}}})

		l := unconnectedLink(c.newNode("", listener.Addr().String()))
		conn, err := l.dial(t.Context(), "")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := conn.Write([]byte("x")); err != nil {
			t.Error(err)
		}
		_ = conn.Close()

		if usedWrite := writes.Load() > 0; usedWrite != disable {
			t.Errorf("DisableRawSyscalls %v: Write was called: got %v, want %v", disable, usedWrite, disable)
		}
	}
}
