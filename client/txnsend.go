package client

import (
	"context"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// sendTxn sends the request for a transaction to its anchor, the shard of operation.Slot.
func (c *Client) sendTxn(ctx context.Context, t *Txn, req *kvdpb.TxnRequest, operation cluster.Operation) (*kvdpb.TxnResponse, error) {
	// A transaction with a latch waits for its keys without a limit, so it must not share a message.
	if c.canBatch(&operation) && !req.Redirect && req.Hold == 0 {
		// A transaction on a single shard shares messages with puts. Like them, it is sent again if another
		// transaction holds its keys.
		batched, err := c.cluster.Txn(ctx, operation.ClusterEra, operation.Key, req, c.participantsOf(t, operation.Slot))
		switch {
		case err != nil:
			return nil, err
		case batched.Txn == nil:
			return nil, &explainedError{Kind: ErrInternal, Message: "the transaction response contains no result"}
		default:
			return batched.Txn, nil
		}
	}

	operation.Name = "txn"
	var resp *kvdpb.TxnResponse
	err := c.cluster.Execute(ctx, operation,
		func(ctx context.Context, leader cluster.ShardConn, a *kvdpb.Attempt) (_ *kvdpb.ResponseHeader, err error) {
			req.Header = leader.Header
			req.Attempt = a
			req.Impatient = req.Impatient && !leader.MayHaveExecuted
			resp, err = leader.KV.Txn(ctx, req)
			return resp.GetHeader(), err
		})
	return resp, err
}

// maxBatchedTxnBytes is the size limit for transactions that are batched with other requests.
const maxBatchedTxnBytes = 64 << 10

// canBatch reports whether a transaction can share a message with other calls: it is small, writes something, and has
// a key that determines the coordinator.
func (c *Client) canBatch(op *cluster.Operation) bool {
	isKeyedWrite := !op.ReadOnly && len(op.Key) > 0
	return !c.cfg.Unary && isKeyedWrite && op.DataBytes <= maxBatchedTxnBytes
}

// participantsOf returns the shards of a transaction's keys and leases other than its anchor, as far as the client knows.
func (c *Client) participantsOf(t *Txn, anchorSlot uint16) cluster.ShardSet {
	table := c.cluster.RoutingTable()
	ids := make([]uint32, 0, 8)
	add := func(sp span) {
		switch {
		case table == nil || !sp.oneSlot || table.Owner(sp.slot) == nil:
			ids = append(ids, cluster.UnknownShard)
		case table.Owner(sp.slot) != table.Owner(anchorSlot):
			ids = append(ids, table.Owner(sp.slot).ID)
		}
	}

	for _, f := range t.Fences {
		add(keySpan([]byte(f.Lock)))
	}
	for i := range t.If {
		add(t.If[i].span)
	}
	for _, ops := range [][]Op{t.Then, t.Else} {
		for i := range ops {
			add(ops[i].span)
			if lease := ops[i].pb.GetPut().GetLease(); lease != 0 {
				add(span{oneSlot: true, slot: slot.OfLease(lease)})
			}
		}
	}
	return cluster.NewShardSet(ids)
}
