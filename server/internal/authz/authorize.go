package authz

import (
	"cmp"
	"context"
	"math"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/keykind"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
)

// This file defines the permissions that each operation requires. They are checked before the operation reads anything, so
// that neither its error nor its latency reveals anything about the keys.
//
// A method named ...Denial only builds the error for a missing permission. enforce records that denial and returns it,
// except in observe mode (onlyCountsDenials), in which operators try out permissions without failing any request.
//
// Some checks rewrite the operation instead of denying it, and leave the result to the state machine:
//
//   - A put by a caller who may only create the key gets the condition that the key does not exist.
//   - Another user's lease, or an unknown lock token, is replaced by one that does not exist.
//   - An operator's release of another user's lock becomes a forced release.

// Kinds of permissions on keys.
const (
	ReadGrant   = kvdpb.Grant_KIND_READ
	writeGrant  = kvdpb.Grant_KIND_WRITE
	createGrant = kvdpb.Grant_KIND_CREATE
	LockGrant   = kvdpb.Grant_KIND_LOCK
)

// AuthorizeWrite returns an error if the caller may not execute a write in a shard. For transactions, use AuthorizeTxn.
// If a put names another user's lease, AuthorizeWrite replaces the lease (see leaseowner.go). If the shard does not
// know the lease's owner, the handler does that later. An operation on a lock also needs AuthorizeLockOwner.
func (c *Caller) AuthorizeWrite(op *kvdpb.WriteOp, r *shard.Replica) error {
	if err := c.ban.checkKey(op.GetPut().GetKey()); err != nil {
		return err
	}
	if c.unrestricted {
		return nil
	}

	switch w := op.Op.(type) {
	case *kvdpb.WriteOp_Put:
		if w.Put.Lease != 0 {
			if owner, known := r.Leases().Owner(w.Put.Lease); known {
				w.Put.Lease = c.LeaseOrUnusedID(w.Put.Lease, owner, KeepLeaseRule)
			}
		}
		if c.mayOnlyCreate(w.Put) && w.Put.GetIfRevision() == 0 {
			if !c.onlyCountsDenials {
				w.Put.IfRevision = new(uint64) // the key must not exist
			}
			return nil
		}
		return c.enforce(c.writeDenial(w.Put.Key, revealsValue(w.Put)))

	case *kvdpb.WriteOp_Delete:
		return c.enforce(c.writeDenial(w.Delete.Key, w.Delete.Prev))

	case *kvdpb.WriteOp_Lock:
		return c.authorizeLock(w.Lock)

	default:
		return errUnauthorized
	}
}

// revealsValue reports whether the result of a put reveals the key's previous value. put may be nil.
func revealsValue(put *kvdpb.PutOp) bool {
	if put == nil {
		return false
	}
	return put.Prev || put.Add != nil
}

// mayOnlyCreate reports whether the caller may execute a put only if the key does not exist. If so, that condition is
// added to the put, even if the client did not request it. put may be nil.
func (c *Caller) mayOnlyCreate(put *kvdpb.PutOp) bool {
	if put == nil || put.Prev {
		return false
	}
	return !c.MayAccessKey(writeGrant, put.Key) && c.MayAccessKey(createGrant, put.Key)
}

// authorizeLock is AuthorizeWrite for an operation on a lock.
func (c *Caller) authorizeLock(op *kvdpb.LockOp) error {
	switch {
	case op.GetRelease().GetForce():
		return c.RequireOperate().Err()
	case op.GetAcquire() == nil && c.HasClusterGrant(kvdpb.Grant_KIND_OPERATE):
		return nil
	}
	return c.RequireLock(op.Name).Err()
}

// unusedToken is above all revisions, so no ticket ever gets it.
const unusedToken = math.MaxUint64

// AuthorizeLockOwner checks the owner of the lease or ticket that an operation on a lock names. Only operators may release or
// change another user's lock, as with leases. Such a release counts as forced.
//
// It replaces an unknown lease or token, with the same precondition as LocalLeaseOrUnusedID. It cannot reject these, because
// only the state machine knows whether an earlier attempt was executed.
func (c *Caller) AuthorizeLockOwner(ctx context.Context, op *kvdpb.LockOp, r *shard.Replica) error {
	var token *uint64
	switch o := op.Op.(type) {
	case *kvdpb.LockOp_Acquire:
		o.Acquire.Lease = c.LocalLeaseOrUnusedID(r.Lessor().Owners(ctx), o.Acquire.Lease, KeepLeaseRule)
		return nil
	case *kvdpb.LockOp_Release:
		token = &o.Release.Token
	case *kvdpb.LockOp_Update:
		token = &o.Update.Token
	default:
		return errUnauthorized
	}

	lease := r.Locks().LeaseOfTicket(string(op.Name), *token)
	if lease == 0 {
		*token = unusedToken
	}

	owner, _ := r.Leases().Owner(lease)
	mayOperate := c.HasClusterGrant(kvdpb.Grant_KIND_OPERATE)
	isOwner := owner == 0 || (c.loginErr == nil && owner == c.user.ID)
	switch {
	case isOwner && mayOperate:
		return c.RequireLock(op.Name).Err()
	case isOwner:
		return nil
	case mayOperate:
		if release := op.GetRelease(); release != nil && !c.onlyCountsDenials {
			release.Force = true
		}
		return nil
	}
	return c.enforce(apierr.Errorf(kvdpb.Reason_REASON_DENIED,
		"%s may not release or change lock %q, which another user holds: this requires the operate role", c.Name(), op.Name))
}

// writeDenial returns why the caller may not write a key and, if prev is set, read its previous value. The result is
// nil if the caller may.
func (c *Caller) writeDenial(key []byte, prev bool) *apierr.Error {
	if denial := c.keyDenial(writeGrant, key); denial != nil || !prev {
		return denial
	}
	return c.keyDenial(ReadGrant, key)
}

// IsMirror reports whether a transaction comes from a mirror, which may write to a standby and exceed quotas. The
// caller could lift both restrictions anyway.
func (c *Caller) IsMirror(req *kvdpb.TxnRequest) bool {
	return req.MovesMirrorCursor() && (c.onlyCountsDenials || c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN))
}

// AuthorizeTxn returns an error if the caller may not execute a transaction. It checks both branches, because the compares
// reveal something about keys whichever branch is executed.
func (c *Caller) AuthorizeTxn(req *kvdpb.TxnRequest) error {
	if err := c.ban.checkTxn(req); err != nil && !c.IsMirror(req) {
		return err
	}
	if c.unrestricted || (!c.onlyCountsDenials && c.IsMirror(req)) {
		return nil
	}

	for _, cmp := range req.Compares {
		if err := c.enforce(c.compareDenial(cmp)); err != nil {
			return err
		}
	}
	for _, f := range req.Fences {
		if err := c.RequireLock(f.Name).Err(); err != nil {
			return err
		}
	}

	for _, op := range req.Then {
		if c.mayOnlyCreate(op.GetPut()) && op.Version == 0 {
			continue // ComparesForCreateOnlyPuts adds the condition that the key is new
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

// ComparesForCreateOnlyPuts returns a compare for each put whose caller may only create the key.
func (c *Caller) ComparesForCreateOnlyPuts(thenOps []*kvdpb.TxnOp) (compares []*logpb.Compare) {
	if c.unrestricted || c.onlyCountsDenials {
		return nil
	}
	for _, op := range thenOps {
		if put := op.GetPut(); c.mayOnlyCreate(put) {
			compares = append(compares, &logpb.Compare{
				Key:      put.Key,
				Relation: logpb.Relation_RELATION_EQUAL,
				Target:   &logpb.Compare_ModRevision{},
			})
		}
	}
	return compares
}

// CreateOnlyPuts returns the puts to which ComparesForCreateOnlyPuts applies, provided that it has returned any compare.
func (c *Caller) CreateOnlyPuts(thenOps []*kvdpb.TxnOp) map[*kvdpb.PutOp]bool {
	puts := make(map[*kvdpb.PutOp]bool)
	for _, op := range thenOps {
		puts[op.GetPut()] = c.mayOnlyCreate(op.GetPut())
	}
	return puts
}

func (c *Caller) compareDenial(cmp *kvdpb.Compare) *apierr.Error {
	if u := cmp.GetUnchanged(); u != nil {
		return c.rangeDenial(ReadGrant, cmp.Key, u.End)
	}
	if c.MayAccessKey(ReadGrant, cmp.Key) {
		return nil
	}

	// A producer checks that its push ID is new. Only the value of that key is secret.
	_, comparesValue := cmp.Target.(*kvdpb.Compare_Value)
	mayPut := c.MayAccessKey(createGrant, cmp.Key) || c.MayAccessKey(writeGrant, cmp.Key)
	if mayPut && !comparesValue && keykind.Of(cmp.Key, 0 /* lease */) == keykind.JobName {
		return nil
	}
	return c.keyDenial(ReadGrant, cmp.Key)
}

func (c *Caller) opDenial(op *kvdpb.TxnOp) *apierr.Error {
	if op.Version != 0 && !c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN) {
		return c.newClusterDenial(kvdpb.Grant_KIND_ADMIN)
	}

	switch o := op.Op.(type) {
	case *kvdpb.TxnOp_Put:
		return c.writeDenial(o.Put.GetKey(), revealsValue(o.Put))
	case *kvdpb.TxnOp_Delete:
		return c.writeDenial(o.Delete.GetKey(), o.Delete.GetPrev())
	case *kvdpb.TxnOp_DeleteRange:
		return c.rangeDenial(writeGrant, o.DeleteRange.GetStart(), o.DeleteRange.GetEnd())
	case *kvdpb.TxnOp_Get:
		return c.keyDenial(ReadGrant, o.Get.GetKey())
	case *kvdpb.TxnOp_Range:
		return c.rangeDenial(ReadGrant, o.Range.GetStart(), o.Range.GetEnd())
	default:
		return errUnauthorized
	}
}

// AuthorizeLatch returns the keys and ranges that a request latches, and its permission. An exclusive latch blocks readers
// only on keys that the caller may write. On other keys it blocks only writers, because the caller's transaction can only
// read them. readOnly is true if the caller lacks write permission on any key.
func (c *Caller) AuthorizeLatch(req *kvdpb.HoldRequest) (accesses []conflict.Access, readOnly bool, perm Permission) {
	accesses = make([]conflict.Access, 0, len(req.Keys)+len(req.Ranges))
	var denial *apierr.Error
	// Observe mode ignores missing permissions.
	alwaysExclusive := req.Exclusive && c.onlyCountsDenials

	for _, key := range req.Keys {
		mayWrite := c.MayAccessKey(writeGrant, key)
		readOnly = readOnly || !mayWrite
		exclusive := mayWrite && req.Exclusive
		if !exclusive {
			denial = cmp.Or(denial, c.keyDenial(ReadGrant, key))
		}
		accesses = append(accesses, conflict.Key(key, exclusive || alwaysExclusive))
	}

	for _, kr := range req.Ranges {
		mayWrite := c.MayAccessRange(writeGrant, kr.Start, kr.End)
		readOnly = readOnly || !mayWrite
		exclusive := mayWrite && req.Exclusive
		if !exclusive {
			denial = cmp.Or(denial, c.scanDenial(kr.Start, kr.End))
		}
		accesses = append(accesses, conflict.Range(kr.Start, kr.End, exclusive || alwaysExclusive))
	}

	if len(accesses) == 0 {
		// The request releases a latch. Only the client that acquired it knows its ID.
		return nil, false, c.RequireLogin()
	}
	return accesses, readOnly && !c.onlyCountsDenials, c.permissionUnless(denial)
}

// AuthorizeConfirm returns the permission for a request that checks whether keys have changed.
func (c *Caller) AuthorizeConfirm(req *kvdpb.ConfirmRequest) Permission {
	if len(req.Keys) == 0 {
		return c.RequireScan(req.Start, req.End)
	}
	for _, key := range req.Keys {
		if perm := c.RequireRead(key); perm.Err() != nil {
			return perm
		}
	}
	return Permission{granted: true}
}

// AuthorizeGets sets an error in the results of gets that the caller may not execute. It returns the other gets, and their
// indexes if some were denied.
func (c *Caller) AuthorizeGets(ops []*kvdpb.GetOp, results []*kvdpb.GetResult) (allowed []*kvdpb.GetOp, indexes []int) {
	if c.unrestricted && !c.ban.syncing {
		return ops, nil
	}

	allowed = ops
	for i, op := range ops {
		err := c.RequireRead(op.GetKey()).Err()
		if err != nil && indexes == nil {
			// Allocate only at the first denial. All earlier gets were allowed.
			allowed = make([]*kvdpb.GetOp, 0, len(ops))
			indexes = make([]int, 0, len(ops))
			for k := range i {
				allowed = append(allowed, ops[k])
				indexes = append(indexes, k)
			}
		}

		switch {
		case err != nil:
			results[i] = &kvdpb.GetResult{Error: apierr.Find(err).Proto}
		case indexes != nil:
			allowed = append(allowed, op)
			indexes = append(indexes, i)
		}
	}
	return allowed, indexes
}

// ReadableKeys returns the keys that the caller may read.
func (c *Caller) ReadableKeys(keys [][]byte) [][]byte {
	if c.unrestricted || c.onlyCountsDenials {
		return keys
	}

	var readable [][]byte
	for _, key := range keys {
		if c.MayAccessKey(ReadGrant, key) {
			readable = append(readable, key)
		}
	}
	return readable
}

// hiddenRevision replaces the revision of a key that the caller may not read. It is lower than all real ones.
const hiddenRevision = 1

// HideRevision removes the key's revision from a failed condition if the caller may not read the key. A revision is a
// timestamp, and such a caller may only learn that the key exists. Nothing is hidden in observe mode.
func (c *Caller) HideRevision(out *fsm.Outcome, key []byte) *fsm.Outcome {
	revealsRevision := out.Code == fsm.ConditionFailed && out.PrevRevision != 0
	if !revealsRevision {
		return out
	}
	if c.onlyCountsDenials || c.MayAccessKey(ReadGrant, key) {
		return out
	}
	return &fsm.Outcome{Code: out.Code, PrevRevision: hiddenRevision}
}
