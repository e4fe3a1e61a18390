package grpctls_test

import (
	"bytes"
	"context"
	"net"
	"runtime"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/socket"
)

// newSources returns the certificates of a node and a client that trust each other.
func newSources(t *testing.T) (node, client *secure.Source) {
	t.Helper()
	a, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	f, err := a.IssueNode("n1", nil, time.Now())
	node = source(t, "n1", f, err)
	f, err = a.IssueUser("alice", time.Now())
	return node, source(t, "", f, err)
}

// TestIdleConnectionsHoldNoBuffer: neither end of an idle connection with TLS keeps a read buffer.
func TestIdleConnectionsHoldNoBuffer(t *testing.T) {
	const conns, bufferBytes = 64, 1 << 20
	n1, alice := newSources(t)
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.ReadBufferSize(bufferBytes), grpc.Creds(grpctls.ServerCredentials(secure.Port{TLS: n1.ConfigFromClients(secure.ProtoHTTP2)})))
	grpc_health_v1.RegisterHealthServer(s, health.NewServer())
	defer s.Stop()
	go func() { _ = s.Serve(socket.Listener{Listener: inner}) }()

	before := heapBytes()
	for range conns {
		c, err := grpc.NewClient("passthrough:///"+inner.Addr().String(), grpc.WithReadBufferSize(bufferBytes),
			grpc.WithTransportCredentials(grpctls.ClientCredentials(alice.ConfigToServer)),
			grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
				return socket.Optimize(conn), err
			}))
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		c.Connect()
		for state := c.GetState(); state != connectivity.Ready; state = c.GetState() {
			if !c.WaitForStateChange(t.Context(), state) {
				t.Fatal(t.Context().Err())
			}
		}
		if _, err := grpc_health_v1.NewHealthClient(c).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{}); err != nil {
			t.Fatal(err)
		}
	}

	held := heapBytes() - before
	t.Logf("%d idle connections hold %d KiB each", conns, held/conns>>10)
	if held > conns*bufferBytes/4 {
		t.Errorf("%d idle connections hold %d KiB each", conns, held/conns>>10)
	}
}

// heapBytes returns the size of live objects, without those in pools.
func heapBytes() int64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// TestReadOnReady: all bytes arrive, whatever the sizes of writes, TLS records and buffers.
func TestReadOnReady(t *testing.T) {
	n1, alice := newSources(t)
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer inner.Close()

	accepted := make(chan net.Conn, 1)
	go func() {
		conn, err := inner.Accept()
		if err != nil {
			return
		}
		made, _, err := grpctls.ServerCredentials(secure.Port{TLS: n1.ConfigFromClients(secure.ProtoHTTP2)}).ServerHandshake(conn)
		if err == nil {
			accepted <- made
		}
	}()

	conn, err := net.Dial("tcp", inner.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	near, _, err := grpctls.ClientCredentials(alice.ConfigToServer).ClientHandshake(t.Context(), inner.Addr().String(), conn)
	if err != nil {
		t.Fatal(err)
	}
	defer near.Close()
	far := <-accepted
	defer far.Close()

	var sent []byte
	sizes := []int{1, 511, 512, 513, 1024, 16 << 10, 16<<10 + 1, 16<<10 + 512, 100_000, 3}
	for i, size := range sizes {
		sent = append(sent, bytes.Repeat([]byte{byte('a' + i)}, size)...)
	}
	go func() {
		rest := sent
		for _, size := range sizes {
			_, _ = far.Write(rest[:size])
			rest = rest[size:]
		}
	}()

	reader := near.(interface {
		ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error)
	})
	var got []byte
	for size := 100; len(got) < len(sent); size = size*3%40_000 + 1 {
		buf, n, err := reader.ReadOnReady(size, mem.DefaultBufferPool())
		if err != nil {
			t.Fatalf("after %d bytes: %v", len(got), err)
		}
		got = append(got, (*buf)[:n]...)
		mem.DefaultBufferPool().Put(buf)
	}
	if !bytes.Equal(got, sent) {
		t.Errorf("%d bytes arrived, and are others than the %d that were sent", len(got), len(sent))
	}
}
