package client_test

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
)

// TestIdempotencyKeyBeforeUpgrade: a cluster that cannot honor a key rejects it, and its nodes never receive the new request.
func TestIdempotencyKeyBeforeUpgrade(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		m := newClusterMap("c", 5, 2, "n1")
		m.Map.FeatureLevel = level.IdempotencyKeys - 1
		defer f.startNode("n1", &fakeNode{clusterMap: m})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		if _, err := cl.Internal().ClaimIdempotencyKey(t.Context(), "k", 1); !errors.Is(err, client.ErrRefused) {
			t.Errorf("got %v, want ErrRefused", err)
		}
	})
}
