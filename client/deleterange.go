package client

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
)

// Keys are hashed to slots, so a range generally has keys on every shard. deleteSpan works on several shards concurrently,
// and deleteOn sends each a sequence of batches. Every batch is a separate write that is executed at most once. If slots move
// to another shard meanwhile, the whole span is deleted again with a newer cluster map, and the counts add up.
//
// A span within one slot, such as a prefix with a {tag}, is not tied to a shard. Its batches follow the slot, as a put does.

// maxKeysPerDelete is the maximum number of keys that one request deletes.
const maxKeysPerDelete = limits.MaxDeleteRange

// DeletePrefix deletes all keys that begin with prefix, like DeleteRange. An empty prefix is rejected with ErrInvalid.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (DeleteResult, error) {
	if prefix == "" {
		err := &explainedError{Kind: ErrInvalid, Message: "empty prefix; DeleteAll deletes everything"}
		return DeleteResult{}, &Error{Op: "delete prefix", Err: err}
	}
	o := rangeOptions{prefix: prefix}
	return c.deleteSpan(ctx, "delete prefix", prefix, o.span())
}

// DeleteRange deletes the keys in [start, end). An empty end means no upper bound.
//
// DeleteRange is not atomic: it deletes batches of up to 1,000 keys per shard, each at most once. After an error, the
// result counts the keys that are known to be deleted. To delete atomically, use Txn with OpDeleteRange.
//
// It returns the errors of Put, and ErrInvalid if both bounds are empty (use DeleteAll) or start is after end. If
// several batches have unknown outcomes, the Err of the *Error joins their *OutcomeUnknownErrors, each of which can be
// settled separately.
func (c *Client) DeleteRange(ctx context.Context, start, end string) (DeleteResult, error) {
	var problem string
	switch {
	case start == "" && end == "":
		problem = "empty bounds; DeleteAll deletes everything"
	case end != "" && start > end:
		problem = fmt.Sprintf("the start is after the end %q", abbreviate(end))
	}
	if problem != "" {
		return DeleteResult{}, &Error{Op: "delete range", Key: start, Err: &explainedError{Kind: ErrInvalid, Message: problem}}
	}

	o := rangeOptions{from: start, to: end}
	return c.deleteSpan(ctx, "delete range", start, o.span())
}

// DeleteKeys deletes the keys that Prefix, From and To select, like DeleteRange. Without a selection it is rejected
// with ErrInvalid; use DeleteAll.
func (c *Client) DeleteKeys(ctx context.Context, keys ...SelectOption) (DeleteResult, error) {
	var o rangeOptions
	for _, k := range keys {
		k.applyRange(&o)
	}
	if o.prefix == "" && o.from == "" && o.to == "" {
		err := &explainedError{Kind: ErrInvalid, Message: "nothing selected; DeleteAll deletes everything"}
		return DeleteResult{}, &Error{Op: "delete keys", Err: err}
	}
	return c.deleteSpan(ctx, "delete keys", o.errorKey(), o.span())
}

// DeleteAll deletes all keys of the cluster, like DeleteRange.
func (c *Client) DeleteAll(ctx context.Context) (DeleteResult, error) {
	return c.deleteSpan(ctx, "delete all", "", span{})
}

// deleteSpan deletes the keys of a span, on several shards at a time.
func (c *Client) deleteSpan(ctx context.Context, op, key string, sp span) (DeleteResult, error) {
	var total DeleteResult
	if err := checkSpan(sp); err != nil {
		return total, &Error{Op: op, Key: key, Err: err}
	}
	if c.cluster.Closing() {
		return total, &Error{Op: op, Key: key, Err: ErrClosed}
	}
	if sp.empty() {
		return total, nil
	}

	var mu sync.Mutex // guards total, and Retry.RecordProgress
	err := c.retryIfSlotsMoved(ctx, func(r *cluster.Retry) error {
		done := func(deleted, revision uint64) {
			mu.Lock()
			defer mu.Unlock()
			total.Deleted += deleted
			total.Revision = max(total.Revision, revision)
			if deleted > 0 {
				r.RecordProgress()
			}
		}

		if sp.oneSlot {
			neverStopped := func() bool { return false }
			return c.deleteOn(ctx, r.ClusterEra, nil /* sh */, sp, neverStopped, done)
		}
		shards, err := c.shardsFor(ctx, r, sp)
		if err != nil {
			return err
		}
		return forEachShard(shards, func(sh *cluster.Shard, stopped func() bool) error {
			return c.deleteOn(ctx, r.ClusterEra, sh, sp, stopped, done)
		})
	})
	if err != nil {
		return total, &Error{Op: op, Key: key, Err: err}
	}
	return total, nil
}

// deleteOn deletes the span's keys on one shard in batches, until none remain or another shard fails. It calls done after
// each batch. If sh is nil, each batch is routed to the current owner of the span's slot.
func (c *Client) deleteOn(
	ctx context.Context, era uint32, sh *cluster.Shard, sp span, stopped func() bool, done func(deleted, revision uint64),
) error {
	start := sp.start
	for !stopped() {
		resp, err := c.deletePiece(ctx, era, sh, start, sp)
		var unknown *OutcomeUnknownError
		if errors.As(err, &unknown) && errors.Is(err, cluster.ErrSlotsMoved) {
			// The shard now rejects the batch because its slots have changed, but an earlier attempt may have deleted keys.
			if settled, settleErr := unknown.Settle(ctx); settleErr == nil {
				done(settled.Deleted, settled.Revision)
				return cluster.ErrSlotsMoved
			}
		}
		if err != nil {
			return err
		}

		done(resp.Deleted, resp.Revision)
		if !resp.More {
			return nil
		}
		if len(resp.NextKey) > 0 {
			start = resp.NextKey
		}
	}
	return nil // forEachShard returns the error of the other shard
}

// deletePiece deletes up to maxKeysPerDelete keys at most once.
func (c *Client) deletePiece(
	ctx context.Context, era uint32, sh *cluster.Shard, start []byte, sp span,
) (*kvdpb.DeleteRangeResponse, error) {
	op := cluster.Operation{Shard: sh, DataBytes: len(start) + len(sp.end), ClusterEra: era}
	if sh == nil {
		op.Key, op.Slot = sp.start, sp.slot // this slot stores the batch's deduplication record
	}

	var resp *kvdpb.DeleteRangeResponse
	err := c.cluster.Execute(ctx, op,
		func(ctx context.Context, t cluster.ShardConn, a *kvdpb.Attempt) (_ *kvdpb.ResponseHeader, err error) {
			if sh == nil {
				t.Header.Layout = kvdpb.SingleSlotLayout
			}
			resp, err = t.KV.DeleteRange(ctx, &kvdpb.DeleteRangeRequest{
				Header:  t.Header,
				Attempt: a,
				Start:   start,
				End:     sp.end,
				Limit:   maxKeysPerDelete,
			})
			return resp.GetHeader(), err
		})
	return resp, err
}
