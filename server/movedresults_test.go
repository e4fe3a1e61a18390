package server_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server"
)

// TestResultsOfMovedSlots: slots have moved, but a node still has the old cluster map when it queries a shard for the
// results of a transaction. It learns immediately that the shard's slots have changed, instead of retrying until the
// client's deadline.
func TestResultsOfMovedSlots(t *testing.T) {
	c := startCluster(t, 3)
	for name, n := range c.nodes { // one of them leads the shard
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		if err := server.AskByOldLayout(ctx, n, 1); !errors.Is(err, slot.ErrWrongShard) {
			t.Errorf("%s got %v, want %v", name, err, slot.ErrWrongShard)
		}
		cancel()
	}
}
