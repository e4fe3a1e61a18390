package replica

import (
	"context"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/meta"
)

// fixedPageHost responds to every request with the same page of a slot copy.
type fixedPageHost struct {
	Host
	page *peerpb.CopyReply
}

func (h fixedPageHost) CallLeader(context.Context, uint32, *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	return &peerpb.ShardReply{Result: &peerpb.ShardReply_Copy{Copy: h.page}}, nil
}

// TestCopyKeepsItsRevision: a move rejects a page that was read at another revision than its first one.
func TestCopyKeepsItsRevision(t *testing.T) {
	clusterMap := meta.NewLatestMap(meta.NewMap(&kvdpb.ClusterMap{Shards: []*kvdpb.Shard{{Id: 1}}}))
	for name, tc := range map[string]struct {
		since    uint64
		page     *peerpb.CopyReply
		rejected bool
	}{
		"first page":       {0, &peerpb.CopyReply{Since: 5}, false},
		"same revision":    {5, &peerpb.CopyReply{Since: 5}, false},
		"compacted":        {5, &peerpb.CopyReply{HistoryCompacted: true}, false},
		"earlier revision": {5, &peerpb.CopyReply{Since: 4}, true},
		"later revision":   {5, &peerpb.CopyReply{Since: 6}, true},
	} {
		v := &mover{replica: &Replica{cfg: Config{Host: fixedPageHost{page: tc.page}, ClusterMap: clusterMap}}, move: &kvdpb.Move{From: 1}}
		_, err := v.requestPage(t.Context(), slot.FullSet(), &peerpb.CopyRequest{Since: tc.since})
		if (err != nil) != tc.rejected {
			t.Errorf("%s: got %v, want an error: %t", name, err, tc.rejected)
		}
	}
}
