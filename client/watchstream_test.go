package client

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/badnet"
)

// TestWatchStreamIsNotReplaced: if a node sends GOAWAY before it has processed a stream, the stream ends, and gRPC
// does not open another one by itself.
func TestWatchStreamIsNotReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var opened atomic.Int64
		c, err := New(Config{Endpoints: []string{"a:1"}, Dial: badnet.GoAwayDialer(kvdpb.KV_Watch_FullMethodName, &opened)})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		table, err := c.cluster.WaitForTable(t.Context(), time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithCancelCause(t.Context())
		defer cancel(nil)
		s := &watchStream{client: c, node: table.Nodes["n1"], wake: make(chan struct{}, 1)}
		if err := s.sendAndReceive(ctx, cancel); status.Code(err) != codes.Unavailable {
			t.Error(err)
		}
		if got := opened.Load(); got != 1 {
			t.Errorf("%d streams were opened", got)
		}
	})
}
