package client

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/slot"
)

// ConfirmUnsent returns the error for a transaction that could not be sent. That is cause, unless ctx comes from IdempotentRequest.Bind
// and an earlier run may have an outcome. t need not be valid or complete, but must have the anchor that those runs have used.
func (in Internal) ConfirmUnsent(ctx context.Context, t Txn, cause error) error {
	sequence := cluster.SharedSequenceOf(ctx)
	if sequence == nil {
		return cause
	}

	var increments []Op
	var counters, guarded, written [][]byte
	for _, op := range slices.Concat(t.Then, t.Else) {
		if op.isIncrement() {
			increments = append(increments, op)
			counters = append(counters, op.span.start)
		} else if op.isWrite && op.isSingleKey() {
			written = append(written, op.span.start)
		}
	}
	for _, compare := range t.If {
		if compare.pb.GetGuard() {
			guarded = append(guarded, compare.pb.Key)
		}
	}

	// sendCounterTxn and fillRequest choose the anchor in the same order.
	anchors := slices.Concat(counters, guarded, written)
	if len(anchors) == 0 {
		return cause
	}
	return nameCounter(sequence.ConfirmUnsent(ctx, in.client.cluster, slot.Of(anchors[0]), cause), increments)
}

// confirmRefused is ConfirmUnsent for a valid transaction, which has an anchor even if it writes only ranges.
func (c *Client) confirmRefused(ctx context.Context, t Txn, operation *cluster.Operation, cause error) error {
	sequence := cluster.SharedSequenceOf(ctx)
	if sequence == nil || operation.ReadOnly {
		return cause
	}
	if slices.ContainsFunc(slices.Concat(t.Then, t.Else), Op.isIncrement) {
		return c.Internal().ConfirmUnsent(ctx, t, cause)
	}
	return sequence.ConfirmUnsent(ctx, c.cluster, operation.Slot, cause)
}
