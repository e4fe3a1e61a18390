package meta

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestShardsAddedOnce: a retry of a request whose reply was lost does not add more shards.
func TestShardsAddedOnce(t *testing.T) {
	additions := withAddition(nil, 7, 5)
	for _, c := range []struct {
		wish *peerpb.ShardChange
		want []uint32
	}{
		{&peerpb.ShardChange{Add: 2, Request: 7}, []uint32{5, 6}},
		{&peerpb.ShardChange{Add: 2, Request: 8}, nil},
		{&peerpb.ShardChange{Add: 2}, nil},
	} {
		if got := addedByRequest(additions, c.wish); !slices.Equal(got, c.want) {
			t.Errorf("%v: added before are %v, want %v", c.wish, got, c.want)
		}
	}
}
