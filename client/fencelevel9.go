package client

import (
	"context"
	"errors"
	"fmt"
)

// Below level.WriteFences only transactions carry fences, so a fenced write of one key is converted to one.

// writeKeyAsTxn is writeKey for such a cluster.
//
// Then holds the write. The condition of a compare-and-swap becomes the If, and Else reads the key, so that the
// ConditionError can report its actual revision. In both branches, Results[0] is the only result.
func (c *Client) writeKeyAsTxn(ctx context.Context, w keyWrite, fences []Fence) (keyResult, error) {
	var out keyResult
	o := w.options
	op := o.putOp(w.key, w.value)
	if w.isDelete {
		op = OpDelete(w.key)
		op.pb.GetDelete().Prev = o.ReturnPrev
	}
	if o.Add != nil {
		op.fencedSum = &out.sum
	}

	t := Txn{Fences: fences, Then: []Op{op}}
	if o.Conditional {
		t.If = []Compare{IfModRevision(w.key, Equal, o.IfRevision)}
		t.Else = []Op{OpGet(w.key)}
	}

	res, err := c.runTxn(ctx, t)
	revisionUnreadable := err == nil && o.Conditional && !res.Succeeded && res.Results[0].Err != nil
	if revisionUnreadable {
		// The revision that failed the condition can no longer be read. Nothing was written, so a new attempt is safe.
		res, err = c.runTxn(ctx, t)
	}

	if unknown, ok := errors.AsType[*OutcomeUnknownError](err); ok {
		unknown.errIfComparesFail = ErrConditionFailed
		unknown.fenced = &fencedWrite{client: c, isDelete: w.isDelete, returnPrev: o.ReturnPrev}
	}
	if err != nil {
		return keyResult{}, err
	}
	if err := fencedWriteError(res); err != nil {
		return keyResult{}, err
	}

	out.revision = res.Revision
	if len(res.Results) > 0 {
		out.prev = res.Results[0].KV
		out.deleted = res.Results[0].Count
	}
	return out, nil
}

// fencedWriteError converts the result of writeKeyAsTxn's transaction to the error of the write, or nil.
func fencedWriteError(res TxnResult) error {
	switch {
	case res.Succeeded && len(res.Results) == 0:
		return nil
	case res.Succeeded:
		return res.Results[0].Err
	case len(res.Results) == 0: // the caller may only create the key
		return ErrConditionFailed
	}

	get := res.Results[0]
	if get.Err != nil {
		return &explainedError{Kind: ErrConditionFailed, Message: "the key's revision could not be read"}
	}
	condErr := new(ConditionError)
	if get.KV != nil {
		condErr.Revision = get.KV.ModRevision
	}
	return condErr
}

// fencedWrite is a fenced write with an unknown outcome. The cluster runs it as a transaction, and records only whether it
// was executed. What it deleted or replaced has to be read from the history.
type fencedWrite struct {
	client     *Client
	isDelete   bool
	returnPrev bool
}

// readReplaced fills in s.Deleted and s.Prev by reading the key just before the write's revision.
func (w *fencedWrite) readReplaced(ctx context.Context, key string, s *Settled) error {
	if !w.isDelete && !w.returnPrev {
		return nil
	}
	before, err := w.client.GetWithInfo(ctx, key, AtRevision(s.Revision-1))
	if err != nil { // any other error would imply that nothing was written
		return fmt.Errorf("%w: %w", ErrAnswerLost, err)
	}

	if before.Found && w.isDelete {
		s.Deleted = 1
	}
	if before.Found && w.returnPrev {
		s.Prev = &before.KV
	}
	return nil
}
