package client

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// txnWithoutLatch is Txn for a caller who may hold a latch that it does not present. The retry of a transaction over HTTP reads many
// keys with a transaction of gets, whose two-phase commit would wait until that retry's own latch has expired. A validated read does not.
func (c *Client) txnWithoutLatch(ctx context.Context, t Txn) (TxnResult, error) {
	isOtherOp := func(op Op) bool { return op.err != nil || op.pb.GetGet() == nil }
	onlyGets := len(t.If)+len(t.Else)+len(t.Fences) == 0 && !slices.ContainsFunc(t.Then, isOtherOp)
	if !onlyGets || len(t.Then) < 2 || len(t.Then) > MaxTxnOps || c.cfg.Unary {
		return c.Txn(ctx, t)
	}

	era := c.cluster.Era()
	resp, err := c.readGets(ctx, t.Then)
	switch {
	case errors.Is(err, errNeedsTxn), errors.Is(err, errContended), errors.Is(err, ErrCompacted), cluster.NeedsUnbatchedRead(err):
		return c.Txn(ctx, t)
	case err != nil:
		return TxnResult{}, &Error{Op: "txn", Err: err}
	case c.cluster.Era() != era: // the responses may come from both clusters
		return TxnResult{}, &Error{Op: "txn", Err: ErrClusterReplaced}
	}
	return t.newResult(resp), nil
}

// errNeedsTxn means that the keys are on one shard, where a transaction is a plain read, or that only a transaction can limit their values.
var errNeedsTxn = errors.New("the gets need a transaction")

// readGets executes gets on several shards as one validated read.
func (c *Client) readGets(ctx context.Context, gets []Op) (*kvdpb.TxnResponse, error) {
	deadline := c.cluster.Deadline(ctx)
	table, err := c.cluster.WaitForTable(ctx, time.Until(deadline))
	if err != nil {
		return nil, err
	}
	found := make(map[string]*kvdpb.KeyValue, len(gets))
	for _, op := range gets {
		found[string(op.span.start)] = nil
	}
	set, err := newKeyReadSet(table, slices.Values(slices.Sorted(maps.Keys(found))))
	if err != nil {
		return nil, err
	}
	reads := set.shardReads()
	if len(reads) == 1 {
		return nil, errNeedsTxn
	}

	resp := &kvdpb.TxnResponse{Succeeded: true}
	resp.Revision, err = c.readValidated(ctx, deadline, reads, noneChanged)
	if err != nil {
		return nil, err
	}
	if err := c.collectPages(ctx, deadline, reads, found); err != nil {
		return nil, err
	}
	for _, op := range gets {
		resp.Results = append(resp.Results, &kvdpb.TxnResult{Kv: found[string(op.span.start)]})
	}
	if resp.SizeVT() > MaxTxnBytes {
		return nil, errNeedsTxn
	}
	return resp, nil
}

// collectPages adds the results of validated reads to found. It fetches the keys that they have left out at the same revision, for which
// the validation also holds.
func (c *Client) collectPages(ctx context.Context, deadline time.Time, reads []*cluster.ShardRead, found map[string]*kvdpb.KeyValue) error {
	size := 0
	for {
		var rest []*cluster.ShardRead
		for _, read := range reads {
			kvs, keys := read.Result.Kvs, read.Request.Keys
			for _, kv := range kvs {
				found[string(kv.Key)] = kv
				size += len(kv.Key) + len(kv.Value)
			}
			if read.Result.More {
				last, _ := slices.BinarySearchFunc(keys, kvs[len(kvs)-1].Key, bytes.Compare)
				next := &kvdpb.ShardRead{Keys: keys[last+1:], Revision: read.Request.Revision}
				rest = append(rest, &cluster.ShardRead{Shard: read.Shard, Request: next})
			}
		}

		if size > MaxTxnBytes {
			return errNeedsTxn
		}
		if len(rest) == 0 {
			return nil
		}
		if err := c.cluster.ReadShards(ctx, deadline, rest); err != nil {
			return err
		}
		reads = rest
	}
}
