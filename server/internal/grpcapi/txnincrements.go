package grpcapi

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/counter"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
)

// A transaction with increments is anchored at one of them, because transactions share the keys of their anchor, but lock those
// of participants. The outcome records the sum of that increment. The other sums are computed from the history, like all other
// results, so a retry gets them too.

// numberIncrements sets t.increments, and gives them their ordinals. A single leading increment needs none.
func (t *txn) numberIncrements() error {
	for w := range t.command.Writes() {
		if put := w.GetPut(); put != nil && put.Add != nil {
			t.increments = append(t.increments, put)
		}
	}
	switch {
	case int64(t.req.Anchor) > int64(len(t.increments)):
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID, "anchor is %d, but the transaction has %d increments", t.req.Anchor, len(t.increments))
	case t.req.Redirect && t.req.Anchor < 2:
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID, "redirect requires an anchor other than the first increment")
	}

	isLeading := len(t.increments) == 1 && len(t.req.Then) > 0 && isIncrement(t.req.Then[0].GetPut())
	if !isLeading {
		for i, put := range t.increments {
			put.Ordinal = uint32(i + 1)
		}
	}
	return nil
}

// counterKey returns the key of the increment with an ordinal, or nil if there is none. Ordinal 0 stands for the first.
func (t *txn) counterKey(ordinal uint32) []byte {
	i := int(max(ordinal, 1)) - 1
	if i >= len(t.increments) {
		return nil
	}
	return t.increments[i].Key
}

// anchorCounter returns the key of the increment that anchors the request, or nil if there are no increments.
func (t *txn) anchorCounter() []byte {
	if t.req.Redirect {
		return t.counterKey(1)
	}
	return t.counterKey(t.req.Anchor)
}

// recordRedirect records the anchor that the client wants as the outcome of its request, unless that already has an outcome.
func recordRedirect(ctx context.Context, r *shard.Replica, g *logpb.Group, seq uint64, t *txn) (*fsm.Outcome, error) {
	redirect := &logpb.Txn{Slot: t.command.Slot, Redirect: t.req.Anchor}
	g.Commands = []*logpb.Command{{Seq: seq, Op: &logpb.Command_Txn{Txn: redirect}}}
	return r.ProposeInTurn(ctx, g, 0 /* ownLatch */)
}

// nameCounter adds the key to the error of a rejected increment.
func (t *txn) nameCounter(e *kvdpb.Error, out *fsm.Outcome) *kvdpb.Error {
	if out.Code.RejectsIncrement() {
		e.Message = fmt.Sprintf("counter %q: %s", t.counterKey(out.Increment), e.Message)
	}
	return e
}

// recordedIncrement returns the index of the operation whose sum is in the outcome, or -1.
func (t *txn) recordedIncrement(branch []*kvdpb.TxnOp) int {
	return slices.IndexFunc(branch, func(op *kvdpb.TxnOp) bool {
		return isIncrement(op.GetPut()) && uint32(slot.Of(op.GetPut().Key)) == t.command.GetSlot()
	})
}

// resultOps returns the operations that read the results of a branch from the history. An increment whose sum is not known reads
// the version that it has replaced.
func (t *txn) resultOps(branch []*kvdpb.TxnOp) []*kvdpb.TxnOp {
	if len(t.increments) == 0 {
		return branch
	}

	ops := slices.Clone(branch)
	recorded := t.recordedIncrement(branch)
	for i, op := range branch {
		key, _, _ := op.Span()
		// A caller who may only create a counter may not read it, and has found none.
		needsPrev := isIncrement(op.GetPut()) && i != recorded && !t.createOnly[op.GetPut()]
		if needsPrev || t.req.Brief {
			ops[i] = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: key, Prev: needsPrev}}}
		}
	}
	return ops
}

// setSums converts the results of resultOps to the executed branch's results.
func (t *txn) setSums(resp *kvdpb.TxnResponse) {
	branch := t.executedBranch(resp.Succeeded)
	recorded := t.recordedIncrement(branch)
	for i, res := range resp.Results {
		put := branch[i].GetPut()
		switch {
		case !isIncrement(put), res.Error != nil:
		case i == recorded:
			res.Sum = resp.Sum
		case res.Kv == nil:
			res.Sum = *put.Add
		default:
			res.Sum, _ = counter.Add(res.Kv.Value, *put.Add) // the state machine has accepted the same addition
			res.Kv = nil
		}
	}
}
