package client

import (
	"bytes"
	"context"
	"iter"
	"math"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A grouped range returns only the first key of each group, such as a directory. Three places skip the rest, and each is correct
// without the ones before it:
//
//  1. A shard seeks past the group of each key that it returns. Nodes without level.GroupedReads do not.
//  2. A fetch begins its next batch after the group of its last key.
//  3. The scan drops the keys in the group of the last key that it has returned, because several shards can have keys of a group.

// groupsPerBatch is the number of groups that a directory listing first requests from each shard. It covers a page of
// DefaultPageSize entries, and the one that shows whether more follow.
const groupsPerBatch = 1024

// groupedBy selects the first key of each group, without its value. Each shard first sends that many keys, and more on demand.
func groupedBy(grouping *kvdpb.Grouping, firstBatch int) RangeOption {
	return rangeOption(func(o *rangeOptions) {
		o.grouping = grouping
		o.firstBatch = uint64(firstBatch)
		o.keysOnly = true
		o.limit = math.MaxInt // without any limit, the shards would stream all their groups
	})
}

// OnePerDirectory selects the keys directly below a prefix of that length, and the first key of each directory there, without values.
func (Internal) OnePerDirectory(prefixLength int) RangeOption {
	return groupedBy(&kvdpb.Grouping{Rule: &kvdpb.Grouping_DirectoriesAfter{DirectoriesAfter: uint32(prefixLength)}}, groupsPerBatch)
}

// endsInsideGroup reports whether the last two keys of a page are in one group, which shows that the node ignores the grouping.
func (o *rangeOptions) endsInsideGroup(kvs []*kvdpb.KeyValue) bool {
	n := len(kvs)
	return o.grouping != nil && n > 1 && bytes.Compare(kvs[n-1].Key, o.grouping.After(kvs[n-2].Key)) < 0
}

// keysPerQueue is the number of parts that a queue is expected to have.
const keysPerQueue = 4

// QueueParts is like Range for the keys with a prefix from a key on, but skips to the end of a queue's part after its first key. The
// caller expects to need that many queues.
//
// Each shard is read at its latest revision. A snapshot of all shards would have to delay the writes of all busy queues.
func (r *Readable) QueueParts(ctx context.Context, prefix, from string, queues int) iter.Seq2[KeyValue, error] {
	shards := 1
	if t := r.client.cluster.RoutingTable(); t != nil {
		shards = max(len(t.ShardsWithSlots), 1)
	}
	share := keysPerQueue * min(max(queues, 0), DefaultPageSize) / shards
	parts := &kvdpb.Grouping{Rule: &kvdpb.Grouping_QueueParts{QueueParts: true}}
	perShard := rangeOption(func(o *rangeOptions) { o.revisionPerShard = true })
	return r.Range(ctx, Prefix(prefix), From(from), IncludeReserved(), groupedBy(parts, share+minBatchSize), perShard)
}
