package grpcapi

import (
	"context"
	"io"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// fakeBatchStream stays readable after its handler has returned, as a gRPC stream does until its status is written.
type fakeBatchStream struct {
	kvdpb.KV_BatchServer
	requests chan *kvdpb.BatchRequest
}

func (fakeBatchStream) Context() context.Context { return context.Background() }

func (fakeBatchStream) Send(*kvdpb.BatchResponse) error { return nil }

func (s fakeBatchStream) RecvMsg(m any) error {
	req, ok := <-s.requests
	if !ok {
		return io.EOF
	}
	proto.Merge(m.(proto.Message), req)
	return nil
}

type fixedRules struct{ rules *access.Rules }

func (f fixedRules) CurrentRules(context.Context) (*access.Rules, error) { return f.rules, nil }

func (f fixedRules) CachedRules() *access.Rules { return f.rules }

// openTestService returns the service of a single node with one shard. It must run in a synctest bubble.
func openTestService(t *testing.T) *service {
	t.Helper()
	host := memnet.New().Host("n1")
	listener, err := host.Listen("tcp", "n1:7401")
	if err != nil {
		t.Fatal(err)
	}
	now := func() time.Time { return time.Now().AddDate(26, 0, 0) }
	node, err := shard.Open(t.Context(), shard.Config{Node: "n1", Dir: t.TempDir(), Listener: listener, Dial: host.Dial, WallClock: now, Shards: 1})
	if err != nil {
		t.Fatal(err)
	}

	s := newService(Config{
		Shards:   node,
		Budget:   memory.NewBudget(256 << 20),
		Auth:     authz.New(fixedRules{access.NewRules(access.Records{})}, now),
		Registry: prometheus.NewRegistry(),
		Logger:   slog.New(slog.DiscardHandler),
	})
	t.Cleanup(func() {
		close(s.closing)
		s.goroutines.Wait()
		if err := node.Close(context.Background()); err != nil {
			t.Error(err)
		}
	})
	time.Sleep(10 * time.Second)
	return s
}

// TestUnauthenticatedStreamExecutesNothing: clients report a definite error for the in-flight writes of a stream that ends
// as unauthenticated. So none is executed, even if the credentials are valid again.
func TestUnauthenticatedStreamExecutesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kv := &kvService{service: openTestService(t)}
		stream := fakeBatchStream{requests: make(chan *kvdpb.BatchRequest)}
		defer close(stream.requests)
		ended := make(chan error, 1)
		go func() { ended <- kv.Batch(stream) }()

		put := func(key string, want bool) {
			op := &kvdpb.WriteOp{Op: &kvdpb.WriteOp_Put{Put: &kvdpb.PutOp{Key: []byte(key)}}}
			stream.requests <- &kvdpb.BatchRequest{Writes: []*kvdpb.WriteOp{op}}
			time.Sleep(time.Second)

			r, _ := kv.shardNode.Replica(1)
			_, got, err := r.Store().Get(t.Context(), []byte(key), r.Store().Revision())
			if err != nil {
				t.Fatal(err)
			}
			if got != want {
				t.Errorf("put %q: got executed = %v, want %v", key, got, want)
			}
		}
		put("before", true)

		// Only this check sees authentication as enabled, as if it were disabled again immediately.
		kv.auth.Reauthorize(t.Context(), access.NewRules(access.Records{State: &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON}}))
		if err := <-ended; status.Code(err) != codes.Unauthenticated {
			t.Fatalf("got %v, want Unauthenticated", err)
		}
		put("after", false)
	})
}

func (fixedRules) MayForward(string, bool) bool { return true }
