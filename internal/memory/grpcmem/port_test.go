package grpcmem

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kvd-io/kvd/internal/memory"
)

const (
	mib        = 1 << 20
	echoMethod = "/test.Echo/Echo"
)

// echoServer returns each request as its response. It is its own listener.
type echoServer struct {
	*Port
	*bufconn.Listener
	client        *grpc.ClientConn
	receivedBytes atomic.Int64
}

type countingConn struct {
	net.Conn
	received *atomic.Int64
}

func (c countingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.received.Add(int64(n))
	return n, err
}

func (s *echoServer) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	if err != nil {
		return nil, err
	}
	conn, _ = s.Streams.Admit(countingConn{conn, &s.receivedBytes})
	return conn, nil
}

func startEcho(t *testing.T) *echoServer {
	b := memory.NewBudget(64 * mib)
	s := &echoServer{Listener: bufconn.Listen(mib), Port: &Port{
		Requests:        b.Consumer("requests", memory.Requests),
		Responses:       b.Consumer("responses", memory.Responses),
		Streams:         b.Consumer("streams", memory.State),
		Codec:           encoding.GetCodecV2("proto"),
		MaxRequestBytes: 2 * mib,
		Authenticate:    func(context.Context, bool) error { return nil },
		User:            func(context.Context) string { return "user" },
		Status:          func(err error) error { return status.Error(codes.ResourceExhausted, err.Error()) },
	}}

	server := grpc.NewServer(s.ServerOptions()...)
	s.Registrar(server).RegisterService(&grpc.ServiceDesc{ServiceName: "test.Echo", Methods: []grpc.MethodDesc{{
		MethodName: "Echo",
		Handler: func(_ any, _ context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			m := new(wrapperspb.BytesValue)
			return m, decode(m)
		},
	}}, Streams: []grpc.StreamDesc{{
		StreamName: "Flood", ServerStreams: true,
		Handler: func(_ any, stream grpc.ServerStream) (err error) {
			for err == nil {
				err = stream.SendMsg(wrapperspb.Bytes(make([]byte, 1000)))
			}
			return err
		},
	}}}, nil)
	go server.Serve(s)
	t.Cleanup(server.Stop)

	var err error
	s.client, err = grpc.NewClient("passthrough:echo", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(minWindowBytes),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return s.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.client.Close() })
	return s
}

// send starts an RPC with messages of the given sizes, and returns when nothing more happens without reading the response.
func (s *echoServer) send(ctx context.Context, t *testing.T, sizes ...int) grpc.ClientStream {
	t.Helper()
	rpc, err := s.client.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, echoMethod)
	if err != nil {
		t.Fatal(err)
	}
	for _, size := range sizes {
		if err := rpc.SendMsg(wrapperspb.Bytes(make([]byte, size))); err != nil && !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
	}
	rpc.CloseSend()
	synctest.Wait()
	return rpc
}

// Messages of any size arrive intact, and leave nothing charged.
func FuzzEcho(f *testing.F) {
	for _, size := range []uint32{0, 1, memory.FreeBytes, chunkBytes, 2*chunkBytes - 4, 2 * chunkBytes, mib} {
		f.Add(size)
	}

	f.Fuzz(func(t *testing.T, size uint32) {
		synctest.Test(t, func(t *testing.T) {
			s := startEcho(t)
			want := make([]byte, size%(mib+1))
			got := new(wrapperspb.BytesValue)
			rand.NewChaCha8([32]byte{}).Read(want)
			if err := s.client.Invoke(t.Context(), echoMethod, wrapperspb.Bytes(want), got); err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(got.Value, want) {
				t.Errorf("got %d bytes that differ from the %d sent", len(got.Value), len(want))
			}

			synctest.Wait()
			if used := s.Requests.Used() + s.Responses.Used(); used != 0 {
				t.Errorf("got %d bytes charged, want 0", used)
			}
		})
	})
}

// A request that waits for memory has sent only one window. It does not delay small requests on its connection, and either
// continues when there is memory or is rejected before its deadline.
func TestWaitingRequestStaysAtClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, resp := startEcho(t), new(wrapperspb.BytesValue)
		full := s.Requests.For("other")
		full.ForceResize(s.Requests.Max())
		waiting := s.send(t.Context(), t, mib)
		if got := s.receivedBytes.Load(); got > 2*minWindowBytes {
			t.Errorf("the server received %d bytes without memory for them, want about %d", got, minWindowBytes)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := s.send(ctx, t, memory.SmallBytes/2).RecvMsg(resp); err != nil {
			t.Errorf("small request: %v", err)
		}
		if err := s.send(ctx, t, mib).RecvMsg(resp); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("at the deadline: got %v, want ResourceExhausted", err)
		}

		full.Release()
		if err := waiting.RecvMsg(resp); err != nil {
			t.Errorf("after the wait: %v", err)
		}
	})
}

// An unread response is charged until its RPC is canceled, or until another request needs the memory.
func TestUnreadResponseIsCharged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startEcho(t)
		ctx, cancel := context.WithCancel(t.Context())
		for range 3 {
			s.send(ctx, t, mib)
			s.send(t.Context(), t, mib)
		}
		if got := s.Responses.Used() / mib; got != 6 {
			t.Errorf("unread responses are charged %d MiB, want 6", got)
		}

		cancel()
		synctest.Wait()
		if got := s.Responses.Used() / mib; got != 3 {
			t.Errorf("after canceling half: got %d MiB, want 3", got)
		}

		ctx, cancel = context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		other := s.Responses.For("other")
		if err := other.Resize(ctx, s.Responses.Max()); err != nil {
			t.Error(err)
		}
		if got := s.Responses.Budget().Disconnected(); got != 1 {
			t.Errorf("got %d disconnected clients, want 1", got)
		}
	})
}

// Invalid requests get the codes that gRPC itself returns.
func TestInvalidRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startEcho(t)
		for _, c := range []struct {
			sizes []int
			want  codes.Code
		}{{nil, codes.Internal}, {[]int{mib, 1}, codes.Internal}, {[]int{3 * mib}, codes.ResourceExhausted}} {
			if err := s.send(t.Context(), t, c.sizes...).RecvMsg(new(wrapperspb.BytesValue)); status.Code(err) != c.want {
				t.Errorf("messages of %v bytes: got %v, want %v", c.sizes, err, c.want)
			}
		}
		if got := s.Requests.Used(); got != 0 {
			t.Errorf("got %d bytes charged, want 0", got)
		}
	})
}

// Unread streams of free messages are charged. They are disconnected if they exhaust the pool, and a reader is not delayed.
func TestUnreadFreeMessagesAreCharged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startEcho(t)
		flood := func() grpc.ClientStream {
			rpc, err := s.client.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, "/test.Echo/Flood")
			if err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			return rpc
		}

		flood()
		if got := s.Responses.Used(); got < clientQueueBytes {
			t.Errorf("an unread stream is charged %d bytes, want at least %d", got, clientQueueBytes)
		}

		for range 100 {
			flood()
		}
		before, began := s.Responses.Used(), time.Now()
		reader := flood()
		if got := s.Responses.Used() - before; got > 2*groupBytes {
			t.Errorf("without memory, a stream queued %d bytes, want at most %d", got, 2*groupBytes)
		}

		for range 1000 {
			if err := reader.RecvMsg(new(wrapperspb.BytesValue)); err != nil {
				t.Fatal(err)
			}
		}
		if got := time.Since(began); got != 0 {
			t.Errorf("the reader waited for %v, want no delay", got)
		}

		time.Sleep(5 * time.Second)
		if got := s.Responses.Budget().Used(); got != 0 {
			t.Errorf("got %d bytes in use after the stall, want 0", got)
		}
	})
}

// Concurrent unary RPCs are bounded by the budget, however small their messages are.
func TestUnaryBurstIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startEcho(t)
		limit := s.Streams.Budget().Limit()
		full := s.Streams.For("other")
		s.send(t.Context(), t, 1)
		full.ForceResize(limit)

		ctx, cancel := context.WithCancel(t.Context())
		want := limit/freeUnaryDivisor/unaryBytes + guaranteedUnary
		for range want + 10 {
			// The RPC runs until it gets its request.
			s.client.NewStream(ctx, &grpc.StreamDesc{}, echoMethod)
			synctest.Wait()
		}
		if err := s.send(ctx, t, 1).RecvMsg(new(wrapperspb.BytesValue)); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("during the burst: got %v, want ResourceExhausted", err)
		}
		if got := int(s.runningUnary.Load()); got != want {
			t.Errorf("got %d running RPCs, want %d", got, want)
		}

		cancel()
		synctest.Wait()
		if err := s.send(t.Context(), t, 1).RecvMsg(new(wrapperspb.BytesValue)); err != nil {
			t.Errorf("after the burst: %v", err)
		}
	})
}

// A user whose requests have used up their share can still open a stream.
func TestBurstLeavesMemoryForStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startEcho(t)
		for ok := true; ok; {
			r := s.requestState(t.Context())
			ok = r.TryResize(unaryBytes)
		}
		rpc, err := s.client.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, "/test.Echo/Flood")
		if err != nil {
			t.Fatal(err)
		}
		if err := rpc.RecvMsg(new(wrapperspb.BytesValue)); err != nil {
			t.Error(err)
		}
	})
}
