package server

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard"
)

// This file has the permissions that operations need. They are checked before an operation reads anything, so that neither
// the error nor the time that it takes reveals anything about the keys.

const (
	readGrant   = kvdpb.Grant_KIND_READ
	writeGrant  = kvdpb.Grant_KIND_WRITE
	createGrant = kvdpb.Grant_KIND_CREATE
	lockGrant   = kvdpb.Grant_KIND_LOCK
)

// authorizeWrite returns an error if the caller may not execute a write in a shard. For transactions, use authorizeTxn.
// If a put names another user's lease, authorizeWrite replaces the lease (see leaseowner.go). If the shard does not
// know the lease's owner, proposeGroup does that later.
func (c *caller) authorizeWrite(ctx context.Context, op *kvdpb.WriteOp, r *shard.Replica) error {
	if c.unrestricted {
		return nil
	}
	switch w := op.Op.(type) {
	case *kvdpb.WriteOp_Put:
		w.Put.Lease = c.authorizeLocalLease(r.Leases(), w.Put.Lease, keepLeaseRule)
		if c.mayOnlyCreate(w.Put) && w.Put.GetIfRevision() == 0 {
			if !c.onlyCountsDenials {
				w.Put.IfRevision = new(uint64)
			}
			return nil
		}
		return c.enforce(c.writeDenial(w.Put.Key, w.Put.Prev))
	case *kvdpb.WriteOp_Delete:
		return c.enforce(c.writeDenial(w.Delete.Key, w.Delete.Prev))
	case *kvdpb.WriteOp_Lock:
		return c.authorizeLock(ctx, w.Lock, r)
	default:
		return errUnauthorized
	}
}

// mayOnlyCreate reports whether the caller may execute a put only if the key does not exist. If so, that condition is
// added to the put, even if the client has not asked for it. put may be nil.
func (c *caller) mayOnlyCreate(put *kvdpb.PutOp) bool {
	return put != nil && !put.Prev && !c.mayAccessKey(writeGrant, put.Key) && c.mayAccessKey(createGrant, put.Key)
}

// authorizeLock is authorizeWrite for an operation on a lock. Only operators may release or change another user's lock,
// as with leases. Such a release counts as forced.
func (c *caller) authorizeLock(ctx context.Context, op *kvdpb.LockOp, r *shard.Replica) error {
	var token uint64
	switch o := op.Op.(type) {
	case *kvdpb.LockOp_Acquire:
		o.Acquire.Lease = c.authorizeLocalLease(r.Leases(), o.Acquire.Lease, keepLeaseRule)
		if err := c.requireLock(op.Name).err(); err != nil || o.Acquire.TtlMs == 0 {
			return err
		}
		return c.checkLeaseLimit(r)
	case *kvdpb.LockOp_Release:
		if o.Release.Force {
			return c.requireOperate().err()
		}
		token = o.Release.Token
	case *kvdpb.LockOp_Update:
		token = o.Update.Token
	}
	mayOperate := c.hasClusterGrant(kvdpb.Grant_KIND_OPERATE)
	if !mayOperate {
		if err := c.requireLock(op.Name).err(); err != nil {
			return err
		}
	}
	if _, err := r.AwaitLeadership(ctx); err != nil { // a follower may not know the token yet
		return err
	}
	owner, _ := r.Leases().Owner(r.Locks().LeaseOfTicket(string(op.Name), token))
	switch isOwner := owner == 0 || (c.loginErr == nil && owner == c.user.ID); {
	case isOwner && mayOperate:
		return c.requireLock(op.Name).err()
	case isOwner:
		return nil
	case mayOperate:
		if release := op.GetRelease(); release != nil && !c.onlyCountsDenials {
			release.Force = true
		}
		return nil
	}
	return c.enforce(apiErrorf(kvdpb.Reason_REASON_DENIED,
		"%s may not release or change lock %q, which another user holds: this requires the operate role", c.name(), op.Name))
}

// writeDenial returns why the caller may not write a key and, if prev is set, read its previous value. The result is
// nil if the caller may.
func (c *caller) writeDenial(key []byte, prev bool) *apiError {
	if denial := c.keyDenial(writeGrant, key); denial != nil || !prev {
		return denial
	}
	return c.keyDenial(readGrant, key)
}

// authorizeTxn returns an error if the caller may not execute a transaction. It checks both branches, because the compares
// reveal something about keys whichever branch is executed.
func (c *caller) authorizeTxn(req *kvdpb.TxnRequest) error {
	if c.unrestricted {
		return nil
	}
	for _, cmp := range req.Compares {
		if err := c.enforce(c.compareDenial(cmp)); err != nil {
			return err
		}
	}
	for _, f := range req.Fences {
		if err := c.requireLock(f.Name).err(); err != nil {
			return err
		}
	}
	for _, op := range req.Then {
		if c.mayOnlyCreate(op.GetPut()) {
			continue // comparesForCreateOnlyPuts adds the condition that the key is new
		}
		if err := c.enforce(c.opDenial(op)); err != nil {
			return err
		}
	}
	for _, op := range req.Otherwise {
		if err := c.enforce(c.opDenial(op)); err != nil {
			return err
		}
	}
	return nil
}

// comparesForCreateOnlyPuts returns a compare for each put whose caller may only create the key.
func (c *caller) comparesForCreateOnlyPuts(then []*kvdpb.TxnOp) (compares []*logpb.Compare) {
	if c.unrestricted || c.onlyCountsDenials {
		return nil
	}
	for _, op := range then {
		if put := op.GetPut(); c.mayOnlyCreate(put) {
			compares = append(compares, &logpb.Compare{Key: put.Key, Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_ModRevision{}})
		}
	}
	return compares
}

func (c *caller) compareDenial(cmp *kvdpb.Compare) *apiError {
	if u := cmp.GetUnchanged(); u != nil {
		return c.rangeDenial(readGrant, cmp.Key, u.End)
	}
	return c.keyDenial(readGrant, cmp.Key)
}

func (c *caller) opDenial(op *kvdpb.TxnOp) *apiError {
	switch o := op.Op.(type) {
	case *kvdpb.TxnOp_Put:
		return c.writeDenial(o.Put.GetKey(), o.Put.GetPrev())
	case *kvdpb.TxnOp_Delete:
		return c.writeDenial(o.Delete.GetKey(), o.Delete.GetPrev())
	case *kvdpb.TxnOp_DeleteRange:
		return c.rangeDenial(writeGrant, o.DeleteRange.GetStart(), o.DeleteRange.GetEnd())
	case *kvdpb.TxnOp_Get:
		return c.keyDenial(readGrant, o.Get.GetKey())
	case *kvdpb.TxnOp_Range:
		return c.rangeDenial(readGrant, o.Range.GetStart(), o.Range.GetEnd())
	default:
		return errUnauthorized
	}
}

// authorizeLatch returns the keys and ranges that a request latches, and its permission. An exclusive latch keeps readers
// only from keys that the caller may write. All other keys are held against writers alone, because the caller's
// transaction can only read them. readOnly is true if the caller may not write all of the keys: see readLatch.
func (c *caller) authorizeLatch(req *kvdpb.HoldRequest) (all []conflict.Access, readOnly bool, perm permission) {
	all = make([]conflict.Access, 0, len(req.Keys)+len(req.Ranges))
	var denial *apiError
	for _, key := range req.Keys {
		writes := c.mayAccessKey(writeGrant, key)
		readOnly = readOnly || !writes
		writes = writes && req.Exclusive
		if !writes {
			denial = cmp.Or(denial, c.keyDenial(readGrant, key))
		}
		all = append(all, conflict.Key(key, writes || (req.Exclusive && c.onlyCountsDenials))) // observe mode ignores missing rights
	}
	for _, kr := range req.Ranges {
		writes := c.mayAccessRange(writeGrant, kr.Start, kr.End)
		readOnly = readOnly || !writes
		writes = writes && req.Exclusive
		if !writes {
			denial = cmp.Or(denial, c.rangeDenial(readGrant, kr.Start, kr.End))
		}
		all = append(all, conflict.Range(kr.Start, kr.End, writes || (req.Exclusive && c.onlyCountsDenials)))
	}
	if len(all) == 0 { // the request releases the latch; only the client that took it knows its number
		return nil, false, c.requireLogin()
	}
	return all, readOnly && !c.onlyCountsDenials, c.permissionUnless(denial)
}

// authorizeConfirm returns the permission for a request that asks whether keys have changed.
func (c *caller) authorizeConfirm(req *kvdpb.ConfirmRequest) permission {
	if len(req.Keys) == 0 {
		return c.requireReadRange(req.Start, req.End)
	}
	for _, key := range req.Keys {
		if denial := c.keyDenial(readGrant, key); denial != nil {
			return c.permissionUnless(denial)
		}
	}
	return permission{granted: true}
}

// authorizeGets sets an error in the results of gets that the caller may not execute. It returns the other gets, and their
// indexes if some were denied.
func (c *caller) authorizeGets(ops []*kvdpb.GetOp, results []*kvdpb.GetResult) (allowed []*kvdpb.GetOp, indexes []int) {
	if c.unrestricted {
		return ops, nil
	}
	allowed = ops
	for i, op := range ops {
		err := c.requireRead(op.GetKey()).err()
		if err != nil && indexes == nil {
			allowed, indexes = make([]*kvdpb.GetOp, 0, len(ops)), make([]int, 0, len(ops))
			for k := range i {
				allowed, indexes = append(allowed, ops[k]), append(indexes, k)
			}
		}
		switch {
		case err != nil:
			results[i] = &kvdpb.GetResult{Error: findAPIError(err).pb}
		case indexes != nil:
			allowed, indexes = append(allowed, op), append(indexes, i)
		}
	}
	return allowed, indexes
}

// readableKeys returns the keys that the caller may read.
func (c *caller) readableKeys(keys [][]byte) [][]byte {
	if c.unrestricted || c.onlyCountsDenials {
		return keys
	}
	var readable [][]byte
	for _, key := range keys {
		if c.mayAccessKey(readGrant, key) {
			readable = append(readable, key)
		}
	}
	return readable
}
