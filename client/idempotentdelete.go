package client

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// DeleteRange is Client.DeleteKeys for an OpDeleteRange or OpDeleteAll. No run deletes a key that was written after the request
// has taken effect, or after its first batch, and all runs return the result of the first one to finish.
func (r *IdempotentRequest) DeleteRange(ctx context.Context, op Op) (DeleteResult, error) {
	// The result is recorded as the pair (deleted keys, revision).
	decision, found, err := r.Decided(ctx)
	if found || err != nil {
		return DeleteResult{Deleted: decision[0], Revision: decision[1]}, err
	}

	res, err := r.client.deleteRange(ctx, "delete keys", op, r)
	if err != nil {
		return res, err
	}
	decision, err = r.Decide(ctx, [2]uint64{res.Deleted, res.Revision})
	if err != nil {
		return res, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
	return DeleteResult{Deleted: decision[0], Revision: decision[1]}, nil
}

// deleteSpan is Client.deleteSpan for one run. Before its first batch, a run records the cutoff and then voids the transaction,
// which would otherwise succeed for a later run once the range has shrunk, and delete newer keys too.
func (r *IdempotentRequest) deleteSpan(ctx context.Context, sp span) (DeleteResult, error) {
	c := r.client
	res, txnErr := c.deleteAtomically(r.Bind(ctx), sp)
	if txnErr == nil || errors.Is(txnErr, ErrOutcomeUnknown) {
		return res, txnErr
	}

	// As in Txn.fillRequest, the first fence anchors a transaction that has only ranges.
	anchor := slot.KeyIn(sp.anchorSlot())
	if fences, err := c.fencesFor(ctx, nil /* explicit */); err != nil {
		return DeleteResult{}, unknownDelete(err)
	} else if len(fences) > 0 {
		anchor = slot.KeyIn(slot.Of([]byte(fences[0].Lock)))
	}

	var proposed []uint64 // if empty, the cutoff of another run is only looked up
	if needsBatches(ctx, sp, txnErr) {
		cutoff, err := c.deleteCutoff(ctx, sp)
		if err != nil {
			return DeleteResult{}, unknownDelete(err)
		}
		proposed = []uint64{cutoff, 0}
	}

	// The memo is on the shard of the transaction's record, which therefore expires first.
	name := fmt.Appendf(nil, "{%s}cutoff/%x", anchor, r.sequence.RequestID)
	agreed, err := c.memo(ctx, &kvdpb.MemoRequest{Name: name, Value: proposed, KeyOwner: r.keyOwner})
	switch {
	case errors.Is(err, ErrUnauthenticated), err == nil && len(agreed.Value) == 0:
		return res, txnErr
	case err != nil:
		return DeleteResult{}, unknownDelete(err)
	}

	voided, err := r.VoidNextWrite(ctx, string(anchor))
	switch {
	case err != nil:
		return DeleteResult{}, unknownDelete(err)
	case !voided:
		return c.deleteAtomically(r.Bind(ctx), sp) // returns the recorded outcome
	}
	return c.deleteInBatches(ctx, sp, agreed.Value[0])
}

// unknownDelete returns the error of a run that cannot tell what other runs have deleted.
func unknownDelete(cause error) error {
	if errors.Is(cause, ErrRequestExpired) {
		return cause
	}
	return fmt.Errorf("%w: %w", ErrOutcomeUnknown, cause)
}
