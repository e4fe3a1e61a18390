package cluster

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/badnet"
)

// TestStreamIsNotReplaced: if a node sends GOAWAY before it has processed a stream, the stream ends, and gRPC does not open
// another one by itself.
func TestStreamIsNotReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var opened atomic.Int64
		c := newCluster(t, newTestConfig("a:1", badnet.GoAwayDialer(kvdpb.KV_Batch_FullMethodName, &opened)))
		defer c.Close()
		n := c.newNode("", "a:1")
		defer n.close()
		s := n.senderFor(c)
		n.Go(s.sendLoop) // close ends it

		if _, err := s.openStream(); err != nil {
			t.Error(err)
		}
		synctest.Wait()

		if s.stream != nil {
			t.Error("the stream has not ended")
		}
		if got := opened.Load(); got != 1 {
			t.Errorf("%d streams were opened, want 1", got)
		}
	})
}
