package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
)

// admitWrite returns an error if a write of the message must not enter the log. Otherwise it returns the size of the write's
// keys and values, and the transaction if it is one. It checks in this order:
//
//  1. The form of the write, on which the other steps rely.
//  2. The caller's permissions, before any key is read: neither an error nor its timing may reveal anything about keys.
//  3. The slot, because only its owner has the present values, with which the quota compares the new ones, and knows
//     which user holds a lock.
//  4. The quota, before the space: a full quota is final, but clients retry a write that finds no space.
//     The retry of an executed write is exempt, because that write may have filled the quota.
//  5. The space on the disks of the shards that would get new data.
func (m *message) admitWrite(op *kvdpb.WriteOp, deadline *slotHandOverDeadline) (t *txn, size int, err error) {
	if op.HasUnknown() {
		return nil, 0, m.errUnknownFields(m.ctx)
	}
	if err := checkAttempt(m.attempt.clientID, op.Seq, m.attempt.revisionAtFirstTry); err != nil {
		return nil, 0, err
	}

	if w, ok := op.Op.(*kvdpb.WriteOp_Txn); ok {
		t, err = m.decodeTxn(w.Txn) // checks the form and the permissions
		if err != nil {
			return nil, 0, err
		}
		return t, t.sizeBytes, m.admitTxn(m.ctx, m.replica, t, m.attempt.clientID, op.Seq, deadline)
	}

	size, err = checkWrite(op, m.featureLevel())
	if err != nil {
		return nil, 0, err
	}
	if err := m.checkPutLevel(m.header, op.GetPut()); err != nil {
		return nil, 0, err
	}

	if err := m.caller.AuthorizeWrite(op, m.replica); err != nil {
		return nil, 0, err
	}
	if err := m.awaitSlot(m.ctx, m.replica, slot.Of(keyOfWrite(op)), deadline); err != nil {
		return nil, 0, err
	}

	if put := op.GetPut(); put != nil {
		if err := m.checkQuota(m.ctx, m.replica, put, nil); err != nil && !m.replica.HasOutcome(m.attempt.clientID, op.Seq) {
			return nil, 0, err
		}
		return nil, size, m.checkSpaceForPut(m.ctx, m.replica, put)
	}

	if err := m.authorizeLockOwner(op.GetLock()); err != nil {
		return nil, 0, err
	}
	if l := op.GetLock(); len(l.GetAcquire().GetValue())+len(l.GetUpdate().GetValue()) > replica.MaxLockValueWhenFull {
		return nil, size, m.shardNode.CheckSpace(m.replica.ID())
	}
	return nil, size, nil
}

// admitTxn does steps 3 to 5 of admitWrite for a transaction that newTxn has checked and authorized. It also divides
// the transaction among its shards.
func (s *service) admitTxn(ctx context.Context, r *shard.Replica, t *txn, clientID, seq uint64, deadline *slotHandOverDeadline) error {
	if err := s.admitTxnPuts(ctx, t); err != nil {
		return err
	}
	if err := s.splitTxn(ctx, r, t, deadline); err != nil || !t.mayPut() {
		return err
	}
	if err := s.checkQuota(ctx, r, nil, t); err != nil && !r.HasOutcome(clientID, seq) {
		return err
	}
	if len(t.partByShard) == 1 {
		return s.checkSpace(ctx, r, t.command)
	}
	for id := range t.partByShard {
		if err := s.shardNode.CheckSpace(id); err != nil {
			return err
		}
	}
	return nil
}
