package client

import (
	"cmp"
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Latch delays other writers of some keys while its holder prepares one transaction. It is for applications that build
// transactions from their own cache of contended keys; Transact takes latches by itself. A latch is not a lock: it expires within
// 2 s and is lost with the leader, so the transaction still needs its compares. It is not safe for concurrent use.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
type Latch struct {
	held     keyLatch
	revision uint64
}

// Latch waits for earlier latches on the keys, which must have the same {tag}, and latches them. expected is roughly how long
// the transaction will take. The caller must call Release.
//
// Errors: ErrInvalid, ErrUnavailable if the latch was not granted, and all errors of Get.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
func (c *Client) Latch(ctx context.Context, expected time.Duration, keys ...string) (*Latch, error) {
	spans, err := spansInOneSlot(keys)
	if err != nil {
		return nil, &Error{Op: "latch", Err: err}
	}
	held, err := c.awaitLatch(ctx, spans, latchOptions{duration: timing.TxnLatch(expected), exclusive: true})
	if err != nil {
		return nil, &Error{Op: "latch", Err: err}
	}
	return &Latch{held: held, revision: cmp.Or(held.appliedRevision, held.latestRevision)}, nil
}

// awaitLatch returns a granted latch or an error.
func (c *Client) awaitLatch(ctx context.Context, spans []span, o latchOptions) (keyLatch, error) {
	if _, err := c.cluster.WaitForTable(ctx, c.cfg.Timeout); err != nil {
		return keyLatch{}, err
	}
	o.since = cmp.Or(o.since, c.cluster.Revision(), 1) // otherwise each shard would choose its own
	held, err := c.latchKeys(ctx, planForSpans(spans), o)
	if err == nil && !held.granted() {
		err = &explainedError{Kind: ErrUnavailable, Message: "other clients have latched the keys for too long"}
	}
	return held, err
}

func spansInOneSlot(keys []string) ([]span, error) {
	if len(keys) == 0 {
		return nil, &explainedError{Kind: ErrInvalid, Message: "a latch needs at least one key"}
	}

	spans := make([]span, len(keys))
	for i, key := range keys {
		if err := checkKeyValue(key, nil /* value */); err != nil {
			return nil, err
		}
		spans[i] = keySpan([]byte(key))
		if spans[i].slot != spans[0].slot {
			return nil, &explainedError{Kind: ErrInvalid, Message: "the keys of a latch must have the same {tag}"}
		}
	}
	return spans, nil
}

// Revision returns a revision that includes the transactions of earlier holders. The holder's cache should reach it first.
func (l *Latch) Revision() uint64 { return l.revision }

// Release releases the latch. It is a no-op if l is nil or already released.
func (l *Latch) Release(ctx context.Context) {
	if l != nil {
		l.held.release(ctx)
	}
}

// TxnWithLatch is Txn for the holder of a latch, which another Client may have taken. The transaction must be on the shard of the
// latch, and releases it. l may be nil.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
func (c *Client) TxnWithLatch(ctx context.Context, t Txn, l *Latch) (TxnResult, error) {
	if l == nil {
		return c.Txn(ctx, t)
	}

	era := c.cluster.NewRetry(ctx).ClusterEra
	res, err := c.tryTxn(ctx, era, t, &kvdpb.TxnRequest{Impatient: true, Hold: l.held.id})
	if err == nil {
		l.held = keyLatch{} // the leader has released it
		return res, nil
	}

	l.Release(ctx)
	if blockedWithoutEffect(err) {
		return c.Txn(ctx, t)
	}
	return TxnResult{}, &Error{Op: "txn", Err: err}
}
