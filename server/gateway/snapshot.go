package gateway

import (
	"context"
	"errors"
	"iter"

	"github.com/kvd-io/kvd/client"
)

var errReadOnlySnapshot = errors.New("cannot write to a snapshot")

// Snapshot is a read-only transaction at a fixed revision. Unlike client.Tx, it does not validate its reads, so concurrent
// writes cannot starve it.
//
// Within an etcd keyspace or a Consul datacenter, it is linearizable if its revision comes from a linearizable read: the keys
// share one slot, and no cross-shard transaction may write them, so that revision covers every acknowledged write.
type Snapshot struct {
	ctx      context.Context //nolint:containedctx // scoped to the request
	client   *client.Client
	revision uint64
}

// NewSnapshot returns the snapshot at a revision.
func NewSnapshot(ctx context.Context, c *client.Client, revision uint64) Snapshot {
	return Snapshot{ctx, c, revision}
}

// Get is like client.Tx.Get.
func (s Snapshot) Get(key string) (client.KeyValue, error) {
	return s.client.Get(s.ctx, key, client.AtRevision(s.revision))
}

// Range is like client.Tx.Range.
func (s Snapshot) Range(opts ...client.RangeOption) iter.Seq2[client.KeyValue, error] {
	return s.client.Range(s.ctx, append(opts, client.AtRevision(s.revision))...)
}

// Put always fails.
func (Snapshot) Put(string, []byte, ...client.PutOption) error { return errReadOnlySnapshot }

// Delete always fails.
func (Snapshot) Delete(string) error { return errReadOnlySnapshot }
