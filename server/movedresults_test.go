package server_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server"
)

// TestResultsOfMovedSlots: slots have moved, but a node still has the old cluster map when it queries a shard for the
// results of a transaction. It learns immediately that the shard's slots have changed, instead of retrying until the
// client's deadline.
func TestResultsOfMovedSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		for name, n := range c.nodes { // one of them leads the shard
			if err := server.AskByOldLayout(testContext(t), n, 1); !errors.Is(err, slot.ErrWrongShard) {
				t.Fatalf("%s got %v, want %v", name, err, slot.ErrWrongShard)
			}
		}
	})
}
