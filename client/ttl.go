package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

type ttlOption time.Duration

func (ttl ttlOption) applyPut(o *writeOptions) {
	o.TTL = time.Duration(ttl)
	o.hasTTL = true
}

// WithTTL makes the key expire after ttl, which must be between MinLeaseTTL and MaxLeaseTTL. Another put of the key
// replaces the TTL, or clears it if it has none. WithTTL cannot be combined with WithLease.
//
// The write atomically grants a lease for the key, which is removed when the key is overwritten or deleted. To get the
// remaining time, pass KeyValue.Lease to LeaseState.
//
// Below feature level 5, the lease takes a separate request and remains until it expires, and transactions with this
// option fail with ErrRefused.
func WithTTL(ttl time.Duration) PutOption { return ttlOption(ttl) }

// checkPut returns an error if a put with these options is invalid.
func (o *writeOptions) checkPut(key string, value []byte) error {
	ttlOutOfRange := o.TTL < MinLeaseTTL || o.TTL > MaxLeaseTTL
	switch {
	case o.hasTTL && o.Lease != 0:
		return &explainedError{Kind: ErrInvalid, Message: "WithTTL and WithLease are mutually exclusive: a lease has its own TTL"}
	case o.hasTTL && ttlOutOfRange:
		return &explainedError{
			Kind:    ErrInvalid,
			Message: fmt.Sprintf("invalid TTL %v: must be between %v and %v", o.TTL, MinLeaseTTL, MaxLeaseTTL),
		}
	}
	return checkKeyValue(key, value)
}

// checkTTLSupport rejects a transaction with a TTL while nodes of the first release may run, which would ignore the TTL. Later
// nodes reject it themselves.
func (c *Client) checkTTLSupport(ctx context.Context, req *kvdpb.TxnRequest) error {
	hasTTL := func(op *kvdpb.TxnOp) bool { return op.GetPut().GetTtlMs() != 0 }
	if !slices.ContainsFunc(req.Then, hasTTL) && !slices.ContainsFunc(req.Otherwise, hasTTL) {
		return nil
	}

	checkedByNodes, err := c.cluster.HasLevel(ctx, level.Replicas)
	if err != nil || checkedByNodes {
		return err
	}
	return &explainedError{
		Kind:    ErrRefused,
		Message: "the cluster's feature level does not support a TTL in a transaction: run `kvctl upgrade finish` first",
	}
}

// putWithSeparateLease executes a put with a TTL below level.KeyTTL.
func (c *Client) putWithSeparateLease(ctx context.Context, key string, value []byte, o *writeOptions) (PutResult, error) {
	ctx, cancel := context.WithDeadline(ctx, c.cluster.Deadline(ctx))
	defer cancel()

	lease, err := c.grantForKey(ctx, key, o.TTL)
	if err != nil {
		return PutResult{}, &Error{Op: "put", Key: key, Err: err}
	}

	o.Lease = lease
	o.TTL = 0
	res, err := c.put(ctx, key, value, o)
	if err != nil {
		c.revokeUnused(ctx, lease, err)
	}
	return res, err
}

// grantForKey grants a lease in the key's slot. Its errors are definite, because the key has not been written: a caller
// that settled the grant would mistake it for the write.
func (c *Client) grantForKey(ctx context.Context, key string, ttl time.Duration) (uint64, error) {
	lease, err := c.Grant(ctx, ttl, ForLock(key))
	if mayHaveExecuted(err) {
		return 0, &explainedError{Kind: ErrUnavailable, Message: "the lease for the TTL was not granted in time: nothing was written"}
	}
	return lease, err
}

// revokeUnused revokes the lease that was granted for a write, unless the write's error means that the key may be attached
// to it, or that the ID may now belong to another client.
func (c *Client) revokeUnused(ctx context.Context, lease uint64, writeErr error) {
	if !mayHaveExecuted(writeErr) && !errors.Is(writeErr, ErrClusterReplaced) {
		_ = c.Revoke(ctx, lease) // if this fails, the lease expires
	}
}
