package server

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard"
)

// A lease belongs to the user who was granted it. Ids of leases can be guessed, so in a request with another user's lease
// the id is replaced by one that never existed. The answer then does not reveal whether there is such a lease.

var errLeaseNotFound = outcomeErrorWithoutShard(&fsm.Outcome{Code: fsm.LeaseNotFound})

// ownerOfNewLease returns the id of the user who owns a lease that the call creates; 0: nobody. It identifies the user even
// while rights are off, so that the lease has an owner once they are on.
func (s *service) ownerOfNewLease(ctx context.Context) uint64 {
	c := s.auth.login(ctx).callerByRules(s.auth.rules.CachedRules())
	if c.user == nil {
		return 0
	}
	return s.shardNode.LeaseOwner(c.user.ID)
}

// mayEndLease reports whether the caller may end a lease of an owner, and see its details.
func (c *caller) mayEndLease(owner uint64) bool {
	return c.hasClusterGrant(kvdpb.Grant_KIND_OPERATE) || (c.loginErr == nil && owner != 0 && owner == c.user.ID)
}

// maxUserLeases is how many leases one user may have in a shard. Leases without an owner, which earlier releases have
// granted, count for nobody.
const maxUserLeases = lock.MaxLeases / 4

// requireLeases is for those who may write or lock something. Nobody else has a use for leases.
func (c *caller) requireLeases() permission {
	if !c.hasLogin() || c.unrestricted || c.user.MayUseLeases() {
		return c.requireLogin()
	}
	return c.permissionUnless(apiErrorf(kvdpb.Reason_REASON_DENIED, "%s may not use leases: this requires permission to write keys or use locks", c.name()))
}

// checkLeaseLimit returns an error if the caller has maxUserLeases in a shard.
func (c *caller) checkLeaseLimit(r *shard.Replica) error {
	if c.unrestricted || c.onlyCountsDenials || r.Leases().CountOwnedBy(c.user.ID) < maxUserLeases {
		return nil
	}
	return overloadedErrorf("%s has reached the per-user limit of %d leases in shard %d: revoke some, or wait for them to expire",
		c.name(), maxUserLeases, r.ID())
}

// leaseRule reports whether a caller may do something with a lease of an owner.
type leaseRule func(c *caller, owner uint64) bool

// endLeaseRule is the rule for those who revoke a lease or read its details.
var endLeaseRule leaseRule = (*caller).mayEndLease

// keepLeaseRule is the rule for those who renew a lease or attach something to it. Everybody may do that with a lease
// without an owner, because its holder may have had no login when the lease was granted.
var keepLeaseRule leaseRule = func(c *caller, owner uint64) bool { return owner == 0 || c.mayEndLease(owner) }

// authorizeLease returns the id of a lease, or one that never existed if the caller may not use the lease.
func (c *caller) authorizeLease(id, owner uint64, use leaseRule) uint64 {
	if use(c, owner) {
		return id
	}
	denial := apiErrorf(kvdpb.Reason_REASON_DENIED, "%s may not use lease %d, which belongs to another user: this requires the operate role",
		c.name(), id)
	if c.enforce(denial) == nil {
		return id
	}
	return lock.UnusedID(id)
}

// authorizeLocalLease is authorizeLease for a lease whose owner the shard may know. If it does not, the id stays the same.
func (c *caller) authorizeLocalLease(leases *lock.Leases, id uint64, use leaseRule) uint64 {
	if c.unrestricted || id == 0 {
		return id
	}
	if owner, ok := leases.Owner(id); ok {
		return c.authorizeLease(id, owner, use)
	}
	return id
}

// authorizeRemoteLease is authorizeLease for a shard that may have to ask another one for the lease's owner.
func (s *service) authorizeRemoteLease(ctx context.Context, c *caller, r *shard.Replica, id uint64, use leaseRule) (uint64, error) {
	if c.unrestricted || id == 0 {
		return id, nil
	}
	owner, known, err := r.Lessor().Owner(ctx, id)
	if err != nil || !known {
		return id, err
	}
	return c.authorizeLease(id, owner, use), nil
}

// authorizeRenewals is authorizeLocalLease for the leases that a message renews.
func (c *caller) authorizeRenewals(local *lock.Leases, leases []uint64) []uint64 {
	if c.unrestricted {
		return leases
	}
	ids := slices.Clone(leases)
	for i, id := range leases {
		ids[i] = c.authorizeLocalLease(local, id, keepLeaseRule)
	}
	return ids
}

// authorizeTxnLeases is authorizeRemoteLease for the leases to which a transaction attaches keys.
func (s *service) authorizeTxnLeases(ctx context.Context, c *caller, r *shard.Replica, t *txn) error {
	if c.unrestricted || !t.attachesLeases {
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
				id, err = s.authorizeRemoteLease(ctx, c, r, put.Lease, keepLeaseRule)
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
