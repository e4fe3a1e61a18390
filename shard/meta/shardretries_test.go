package meta

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestRetryAfterOtherAdditions: a retry returns the shards of its first attempt, even if other requests have added shards
// since.
func TestRetryAfterOtherAdditions(t *testing.T) {
	withFakeCluster(t, 3, func(t *testing.T, c *fakeCluster) {
		add := func(request uint64, count uint32) []uint32 {
			return c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_Shards{Shards: &peerpb.ShardChange{Add: count, Request: request}}}).Shards
		}
		want := add(7, 2)
		add(9, 1)
		if got := add(7, 2); !slices.Equal(got, want) {
			t.Errorf("got shards %v, want %v", got, want)
		}
		if m, _ := c.newest(); len(m.Shards) != 5 {
			t.Errorf("got %d shards, want 5", len(m.Shards))
		}
	})
}
