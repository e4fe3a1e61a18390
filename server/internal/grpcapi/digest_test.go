package grpcapi

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/store"
)

// A replica that closes during the wait for a revision reports that, and not that it is behind.
func TestDigestOfClosedReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &clusterService{service: openTestService(t)}
		r, _ := s.shardNode.Replica(1)
		closed := make(chan error, 1)
		time.AfterFunc(time.Second, func() { closed <- s.shardNode.Close(t.Context()) })

		resp, err := s.digest(t.Context(), r, &kvdpb.DigestRequest{Revision: r.Store().Revision() + 1<<40, WaitMs: 20_000})
		if !errors.Is(err, store.ErrClosed) {
			t.Errorf("got %v, %v, want %v", resp, err, store.ErrClosed)
		}
		if err := <-closed; err != nil {
			t.Error(err)
		}
	})
}
