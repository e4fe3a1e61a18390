package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
)

// ownerOfNewLease returns the id of the user who owns a lease that the call creates; 0: nobody. It identifies the user even
// while rights are off, so that the lease has an owner once they are on.
func (s *service) ownerOfNewLease(ctx context.Context) uint64 {
	c := s.auth.Login(ctx).Caller()
	if c.User() == nil {
		return 0
	}
	return s.shardNode.LeaseOwner(c.User().ID)
}

// authorizeRemoteLease is AuthorizeLease for a shard that may have to ask another one for the lease's owner.
func (s *service) authorizeRemoteLease(ctx context.Context, c *authz.Caller, r *shard.Replica, id uint64, use authz.LeaseRule) (uint64, error) {
	if c.Unrestricted() || id == 0 {
		return id, nil
	}

	local := r.Store().OwnsSlot(slot.OfLease(id))
	owner, known, err := r.Lessor().Owner(ctx, id)
	switch {
	case err != nil:
		return id, err
	case known:
		return c.AuthorizeLease(id, owner, use), nil
	case local:
		// The state machine does not check owners, and may grant this ID to another user before it applies the request.
		return lock.UnusedID(id), nil
	}
	// The response does not prove that the lease is missing: in earlier releases, a deposed leader may send it.
	return id, nil
}

// authorizeTxnLeases is authorizeRemoteLease for the leases to which a transaction attaches keys.
func (s *service) authorizeTxnLeases(ctx context.Context, c *authz.Caller, r *shard.Replica, t *txn) error {
	if c.Unrestricted() || !t.attachesLeases {
		return nil
	}
	ids := make(map[uint64]uint64)
	for _, writes := range [][]*logpb.Write{t.command.Then, t.command.Otherwise} {
		for _, w := range writes {
			put := w.GetPut()
			if put.GetLease() == 0 {
				continue
			}
			id, known := ids[put.Lease]
			if !known {
				var err error
				id, err = s.authorizeRemoteLease(ctx, c, r, put.Lease, authz.KeepLeaseRule)
				if err != nil {
					return err
				}
				ids[put.Lease] = id
			}
			put.Lease = id
		}
	}
	return nil
}
