package socket

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
)

// TestIdleConnectionsHoldNoBuffer: neither end of an idle gRPC connection keeps a read buffer.
func TestIdleConnectionsHoldNoBuffer(t *testing.T) {
	const conns, bufferBytes = 64, 1 << 20
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.ReadBufferSize(bufferBytes))
	defer s.Stop()
	go func() { _ = s.Serve(Listener{inner}) }()

	before := heapBytes()
	for range conns {
		c, err := grpc.NewClient("passthrough:///"+inner.Addr().String(), grpc.WithReadBufferSize(bufferBytes),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
				if err != nil {
					return nil, err
				}
				return Optimize(conn), nil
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
	}

	if held := heapBytes() - before; held > conns*bufferBytes/4 {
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

// countedPool counts the buffers that were taken and not returned.
type countedPool struct{ takenCount int }

func (p *countedPool) Get(n int) *[]byte { p.takenCount++; b := make([]byte, n); return &b }
func (p *countedPool) Put(*[]byte)       { p.takenCount-- }

// TestReadOnReady: data arrives in a buffer of the pool, and the pool gets all buffers back.
func TestReadOnReady(t *testing.T) {
	a, b := tcpPair(t)
	r, ok := b.(interface {
		ReadOnReady(int, mem.BufferPool) (*[]byte, int, error)
	})
	if !ok {
		t.Fatalf("%T cannot do it", b)
	}

	pool := new(countedPool)
	if _, err := a.Write([]byte("hello")); err != nil {
		t.Fatal(err)
	}
	buf, n, err := r.ReadOnReady(64, pool)
	if err != nil || string((*buf)[:n]) != "hello" || pool.takenCount != 1 {
		t.Fatalf("read %d bytes, %d buffers are out: %v", n, pool.takenCount, err)
	}
	pool.Put(buf)

	if err := b.SetReadDeadline(time.Now()); err != nil {
		t.Fatal(err)
	}
	if _, _, err := r.ReadOnReady(64, pool); !errors.Is(err, os.ErrDeadlineExceeded) || pool.takenCount != 0 {
		t.Errorf("beyond the deadline: %v, %d buffers are out", err, pool.takenCount)
	}

	if err := b.SetReadDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	a.Close()
	if _, _, err := r.ReadOnReady(64, pool); !errors.Is(err, io.EOF) || pool.takenCount != 0 {
		t.Errorf("after the end: %v, %d buffers are out", err, pool.takenCount)
	}
}

// TestClientThatAcknowledgesNothing: the system closes the connection of a client that acknowledges nothing.
func TestClientThatAcknowledgesNothing(t *testing.T) {
	_, accepted := tcpPair(t)
	var limit int
	err := accepted.(*optimizedConn).raw.Control(func(fd uintptr) {
		limit, _ = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT)
	})
	if err != nil || limit != int(maxUnacknowledgedTime.Milliseconds()) {
		t.Errorf("after %d ms: %v", limit, err)
	}
}
