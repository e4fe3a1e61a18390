package etcd

import (
	"context"
	"net"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// renewingStream is a client stream that requests one renewal after another.
type renewingStream struct {
	etcdpb.Lease_LeaseKeepAliveServer
	ctx         context.Context
	requestSent chan struct{}
}

func (r *renewingStream) Context() context.Context { return r.ctx }

func (r *renewingStream) Recv() (*etcdpb.LeaseKeepAliveRequest, error) {
	select {
	case r.requestSent <- struct{}{}:
		return &etcdpb.LeaseKeepAliveRequest{ID: 1}, nil
	case <-r.ctx.Done():
		return nil, r.ctx.Err()
	}
}

// TestConcurrentRenewals: a lease is renewed while renewals of the client's other leases are still in progress.
func TestConcurrentRenewals(t *testing.T) {
	s := &Server{keyspace: Keyspace{Name: DefaultKeyspace, tag: "{etcd/default/1}"}, memory: gateway.NewMemory(nil, "etcd")}
	hangingDial := func(ctx context.Context, _ string) (net.Conn, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	s.clients = gateway.NewClientPool(nil, client.Config{Endpoints: []string{"127.0.0.1:1"}, Dial: hangingDial}, nil)
	defer s.clients.Close()
	ctx, cancel := context.WithTimeout(t.Context(), poll.Timeout())
	defer cancel()
	v := &callState{server: s}
	defer v.release()

	stream := &renewingStream{ctx: context.WithValue(ctx, callStateKey{}, v), requestSent: make(chan struct{})}
	ended := make(chan error, 1)
	go func() { ended <- (&leaseServer{Server: s}).LeaseKeepAlive(stream) }()
	for i := range maxConcurrentRenewals {
		select {
		case <-stream.requestSent:
		case err := <-ended:
			t.Fatalf("the stream ends after %d renewals have begun: %v", i, err)
		}
	}

	cancel()
	if err := <-ended; err == nil {
		t.Error("the client has left, and the stream ends as if all were renewed")
	}
	s.background.Wait()
}
