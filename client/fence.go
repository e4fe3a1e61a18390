package client

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// fencedResult is the result of a fenced write.
type fencedResult struct {
	Revision uint64
	deleted  uint64
	prev     *KeyValue
}

// executeFenced executes a put or delete with fences. Only transactions carry fences, so it converts the write to one:
//
// Then holds the write. The condition of a compare-and-swap becomes the If, and Else reads the key, so that the
// ConditionError can report its actual revision. In both branches, Results[0] is the only result.
func (c *Client) executeFenced(ctx context.Context, name, key string, o *writeOptions, op Op) (fencedResult, error) {
	t := Txn{Fences: o.fences, Then: []Op{op}}
	if o.Conditional {
		t.If = []Compare{IfModRevision(key, Equal, o.IfRevision)}
		t.Else = []Op{OpGet(key)}
	}

	res, err := c.runTxn(ctx, t)
	revisionUnreadable := err == nil && !res.Succeeded && res.Results[0].Err != nil
	if revisionUnreadable {
		// The revision that failed the condition can no longer be read. Nothing was written, so a new attempt is safe.
		res, err = c.runTxn(ctx, t)
	}

	if unknown, ok := errors.AsType[*OutcomeUnknownError](err); ok {
		unknown.errIfComparesFail = ErrConditionFailed
		unknown.fenced = &fencedWrite{client: c, isDelete: op.pb.GetDelete() != nil, returnPrev: o.ReturnPrev}
	}

	if err != nil {
		return fencedResult{}, &Error{Op: name, Key: key, Err: err}
	}
	if err := fencedWriteError(res); err != nil {
		return fencedResult{}, &Error{Op: name, Key: key, Err: err}
	}

	out := fencedResult{Revision: res.Revision}
	if len(res.Results) > 0 {
		out.prev = res.Results[0].KV
		out.deleted = res.Results[0].Count
	}
	return out, nil
}

// fencedWriteError converts the result of executeFenced's transaction to the error of the write, or nil.
func fencedWriteError(res TxnResult) error {
	if res.Succeeded {
		if len(res.Results) == 0 {
			return nil
		}
		return res.Results[0].Err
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

// opOptions are the options that a fenced write passes on to its operation in the transaction.
type opOptions struct{ writeOptions *writeOptions }

func (r opOptions) applyPut(o *writeOptions) {
	o.ReturnPrev = r.writeOptions.ReturnPrev
	o.Lease = r.writeOptions.Lease
	o.TTL = r.writeOptions.TTL
	o.KeepTTL = r.writeOptions.KeepTTL
	o.allowsReserved = r.writeOptions.allowsReserved
}

func (r opOptions) applyDelete(o *writeOptions) { o.ReturnPrev = r.writeOptions.ReturnPrev }

// Fence requires that a lock is held with a token. See WithFence, Txn.Fences, Tx.Fence and Client.IncrementFenced.
type Fence struct {
	Lock  string // name of the lock
	Token uint64 // see LockGrant
}

func (f Fence) check() error {
	if err := checkKeyValue(f.Lock, nil /* value */); err != nil {
		return fmt.Errorf("fence: %w", err)
	}
	if f.Token == 0 {
		return &explainedError{Kind: ErrInvalid, Message: "invalid fencing token 0"}
	}
	return nil
}

type fenceOption Fence

func (f fenceOption) applyPut(o *writeOptions) { o.fences = append(o.fences, Fence(f)) }

func (f fenceOption) applyDelete(o *writeOptions) { o.fences = append(o.fences, Fence(f)) }

// WithFence executes the write only if the lock is held with the given fencing token, and otherwise fails with
// ErrFenced. This stops writes from a client that has lost the lock without noticing.
//
// The lock and the key may be on different shards. If they share a {tag}, the write takes one round trip instead of
// two.
func WithFence(lock string, token uint64) WriteOption { return fenceOption{lock, token} }

// Fence makes the transaction commit only if the lock is held with the token. Otherwise Transact fails with ErrFenced,
// even if the transaction only reads. The lock and the keys may be on any shards.
//
// The fence is checked at the commit, and not if fn fails. If the token is still queued for its lock, a transaction
// that writes fails with ErrNotHeld, and one that only reads waits for the lock.
//
// Errors: ErrInvalid.
func (tx *Tx) Fence(lock string, token uint64) error {
	if err := tx.calls.begin(); err != nil {
		return &Error{Op: "transact", Key: lock, Err: err}
	}
	defer tx.calls.end()

	f := Fence{Lock: lock, Token: token}
	if err := f.check(); err != nil {
		return tx.Reject(&Error{Op: "transact", Key: lock, Err: err})
	}
	if !slices.Contains(tx.fences, f) {
		tx.fences = append(tx.fences, f)
	}
	return nil
}

// checkFences checks the fences of a transaction that writes nothing. It queries the locks, which needs no log entry.
func (tx *Tx) checkFences() error {
	if len(tx.fences) == 0 {
		return nil
	}

	// For locks A, B and C, check A, B, C, A, B. A token never regains its lock, so if A and B were held before and after the
	// check of C, all three were held at the same time.
	for _, f := range slices.Concat(tx.fences, tx.fences[:len(tx.fences)-1]) {
		name := []byte(f.Lock)
		held := false
		query := func(ctx context.Context, leader cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			req := &kvdpb.LockAwaitRequest{Header: leader.Header, Name: name, Token: f.Token}
			resp, err := kvdpb.NewLockClient(leader.Conn).Await(ctx, req)
			held = resp.GetGranted()
			return resp.GetHeader(), err
		}
		if err := tx.client.cluster.RunOnLeader(tx.ctx, tx.clusterEra, slot.Of(name), nil /* pinned */, query); err != nil {
			return err
		}
		if !held {
			return &explainedError{Kind: ErrFenced, Message: fmt.Sprintf("lock %q is not held with token %d", f.Lock, f.Token)}
		}
	}
	return nil
}
