package client

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestCheckConsistencyReturnsContextError: a check that runs out of time fails, and does not call healthy replicas unreachable.
func TestCheckConsistencyReturnsContextError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := func(context.Context, uint64) (*kvdpb.DigestResponse, error) {
			<-t.Context().Done()
			return new(kvdpb.DigestResponse), nil
		}
		c := newFakeNodes(t, 2, map[string]func(context.Context, uint64) (*kvdpb.DigestResponse, error){"n1": slow, "n2": slow, "n3": slow})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		if got, err := c.Admin().CheckConsistency(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %d verdicts and error %v, want DeadlineExceeded", len(got), err)
		}
	})
}
