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

// Expiry describes the TTL of a key.
type Expiry struct {
	// TTL is the TTL that the key was written with.
	TTL time.Duration
	// At is when the TTL elapses at the latest, by the local clock. The key may be deleted earlier, by the latency of the read
	// and the lag of the replica. For an old version, At may be in the past.
	At time.Time
	// Leased is true if KeyValue.Lease determines the expiry, because it was renewed, has other keys or locks, or was granted
	// below feature level 6. Renewals then postpone the expiry without a watch event.
	Leased bool
	// Owner is the user who set the TTL. It is reported only to callers with the backup permission.
	Owner string
}

// Left returns the time until the key expires, or 0 if its TTL has elapsed.
func (e *Expiry) Left() time.Duration { return max(time.Until(e.At), 0) }

// newExpiry converts a TTL that was just received. pb may be nil.
func newExpiry(pb *kvdpb.Expiry) *Expiry {
	if pb == nil {
		return nil
	}
	return &Expiry{
		TTL:    time.Duration(pb.TtlMs) * time.Millisecond,
		At:     time.Now().Add(time.Duration(pb.LeftMs) * time.Millisecond),
		Leased: pb.Leased,
		Owner:  pb.Owner,
	}
}

// toProto returns the TTL of a copy that expires at e.At, or as soon as possible afterwards. e may be nil.
func (e *Expiry) toProto() *kvdpb.Expiry {
	if e == nil {
		return nil
	}
	left := min(e.Left()+time.Millisecond, MaxLeaseTTL) // round up
	ttl := min(max(e.TTL, left, MinLeaseTTL), MaxLeaseTTL)
	return &kvdpb.Expiry{TtlMs: uint64(ttl.Milliseconds()), LeftMs: left.Milliseconds(), Owner: e.Owner}
}

type ttlOption time.Duration

func (ttl ttlOption) applyPut(o *writeOptions) {
	o.TTL = time.Duration(ttl)
	o.hasTTL = true
}

// WithTTL makes the key expire after ttl, which must be between MinLeaseTTL and MaxLeaseTTL. Another put of the key
// replaces the TTL, or clears it if it has none. WithTTL cannot be combined with WithLease.
//
// Reads report the remaining time in KeyValue.Expiry. The key also gets a lease ID, which works like any other lease ID.
//
// Below feature level 5, the TTL takes a separate request, and transactions with this option fail with ErrRefused.
func WithTTL(ttl time.Duration) PutOption { return ttlOption(ttl) }

type keepTTLOption struct{}

func (keepTTLOption) applyPut(o *writeOptions) { o.KeepTTL = true }

// KeepTTL makes a put keep the key's TTL or lease, so that the key expires when it would have. A key that does not exist
// is created without a TTL. KeepTTL cannot be combined with WithTTL or WithLease, and requires feature level 6.
func KeepTTL() PutOption { return keepTTLOption{} }

// SetTTL makes an existing key expire after ttl, and replaces any TTL or lease that it has. The value is not sent. The key
// gets a new version, which watches report as a put. Of the options, only IfRevision and WithPrev apply.
//
// Errors: ErrNotFound if the key does not exist, ErrRefused below feature level 6, and any error from Put.
func (c *Client) SetTTL(ctx context.Context, key string, ttl time.Duration, opts ...PutOption) (PutResult, error) {
	return c.changeTTL(ctx, "set TTL", key, opts, ttlOption(ttl))
}

// RemoveTTL makes an existing key permanent, by removing its TTL or lease. Otherwise it is like SetTTL.
func (c *Client) RemoveTTL(ctx context.Context, key string, opts ...PutOption) (PutResult, error) {
	return c.changeTTL(ctx, "remove TTL", key, opts, leaseOption(0))
}

// changeTTL writes a new version of a key with its current value and the given expiry.
func (c *Client) changeTTL(ctx context.Context, op, key string, opts []PutOption, expiry PutOption) (_ PutResult, err error) {
	defer func() {
		if err != nil {
			err = &Error{Op: op, Key: key, Err: err}
		}
	}()

	var o writeOptions
	for _, opt := range opts {
		opt.applyPut(&o)
	}
	if o.hasTTL || o.KeepTTL || o.Lease != 0 || len(o.fences) > 0 {
		return PutResult{}, &explainedError{Kind: ErrInvalid, Message: "changing a TTL supports only the options IfRevision and WithPrev"}
	}
	expiry.applyPut(&o)
	o.KeepValue = true

	if err := o.checkPut(key, nil /* value */); err != nil {
		return PutResult{}, err
	}
	if err := c.requireLevel(ctx, level.StoredTTL, "changing a TTL"); err != nil {
		return PutResult{}, err
	}

	res, err := c.cluster.Put(ctx, key, nil /* value */, &o.WriteOptions)
	if failed, ok := errors.AsType[*ConditionError](err); ok && failed.Revision == 0 {
		return PutResult{}, ErrNotFound
	}
	if err != nil {
		return PutResult{}, err
	}
	return PutResult{Revision: res.Revision, Prev: newPrevKeyValue(res.KV, key)}, nil
}

// requireLevel returns an error if the cluster is below the level of a feature.
func (c *Client) requireLevel(ctx context.Context, featureLevel uint32, feature string) error {
	supported, err := c.confirmLevel(ctx, featureLevel)
	if err != nil || supported {
		return err
	}
	return &explainedError{
		Kind:    ErrRefused,
		Message: "the cluster's feature level does not support " + feature + ": run `kvctl upgrade finish` first",
	}
}

// confirmLevel is HasLevel for features without a fallback. The cached map may predate the end of an upgrade, so it fetches
// the newest one before it returns false. If that fails, so does the call: a refusal would tell the caller of a retry that nothing
// was applied, although a node with a newer map may have accepted an earlier attempt.
func (c *Client) confirmLevel(ctx context.Context, featureLevel uint32) (bool, error) {
	supported, err := c.cluster.HasLevel(ctx, featureLevel)
	if err != nil || supported {
		return supported, err
	}

	fetchCtx, cancel := context.WithTimeout(ctx, mapSpreadTimeout)
	defer cancel()
	_, fetchErr := c.cluster.GetNewestMap(fetchCtx)
	supported, err = c.cluster.HasLevel(ctx, featureLevel)
	if err != nil || supported || fetchErr == nil {
		return supported, err
	}
	if ctx.Err() == nil && errors.Is(fetchErr, context.DeadlineExceeded) { // not the caller's deadline
		fetchErr = &explainedError{Kind: ErrUnavailable, Message: fetchErr.Error()}
	}
	return false, fmt.Errorf("confirm the feature level: %w", fetchErr)
}

// checkPut returns an error if a put with these options is invalid.
func (o *writeOptions) checkPut(key string, value []byte) error {
	ttlOutOfRange := o.TTL < MinLeaseTTL || o.TTL > MaxLeaseTTL
	switch {
	case o.ensuredTTL != nil:
		return &explainedError{Kind: ErrInvalid, Message: "EnsureTTL applies only to IncrementWith and other increments, and not with WithTTL"}
	case o.Add == nil && (o.Min != nil || o.Max != nil || o.sum != nil):
		return &explainedError{Kind: ErrInvalid, Message: "Min, Max and SumInto apply only to increments"}
	case o.hasTTL && o.Lease != 0:
		return &explainedError{Kind: ErrInvalid, Message: "WithTTL and WithLease are mutually exclusive: a lease has its own TTL"}
	case o.KeepTTL && (o.hasTTL || o.Lease != 0):
		return &explainedError{Kind: ErrInvalid, Message: "KeepTTL cannot be combined with WithTTL or WithLease"}
	case o.hasTTL && ttlOutOfRange:
		return &explainedError{
			Kind:    ErrInvalid,
			Message: fmt.Sprintf("invalid TTL %v: must be between %v and %v", o.TTL, MinLeaseTTL, MaxLeaseTTL),
		}
	}
	return checkKeyValue(key, value)
}

// checkTTLSupport rejects a transaction with TTL options that the cluster does not support. Nodes of the first release would
// ignore a TTL. Later nodes reject it themselves.
func (c *Client) checkTTLSupport(ctx context.Context, req *kvdpb.TxnRequest) error {
	anyOp := func(matches func(*kvdpb.TxnOp) bool) bool {
		return slices.ContainsFunc(req.Then, matches) || slices.ContainsFunc(req.Otherwise, matches)
	}
	switch {
	case anyOp(func(op *kvdpb.TxnOp) bool { return op.GetPut().GetKeepTtl() }):
		return c.requireLevel(ctx, level.StoredTTL, "keeping a TTL")
	case anyOp(func(op *kvdpb.TxnOp) bool { return op.GetPut().GetTtlMs() != 0 }):
		return c.requireLevel(ctx, level.Replicas, "a TTL in a transaction")
	}
	return nil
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
