package authz

import (
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/leases"
)

// A lease belongs to the user who was granted it. Lease IDs can be guessed, so in a request with another user's lease the
// ID is replaced by one that never existed. The response then does not reveal whether the lease exists.

// ErrLeaseNotFound is the error both for a lease that does not exist and for another user's lease.
var ErrLeaseNotFound = apierr.OutcomeErrorWithoutShard(&fsm.Outcome{Code: fsm.LeaseNotFound})

// MayEndLease reports whether the caller may revoke and inspect a lease with the given owner.
func (c *Caller) MayEndLease(owner uint64) bool {
	if c.HasClusterGrant(kvdpb.Grant_KIND_OPERATE) {
		return true
	}
	return c.loginErr == nil && owner != 0 && owner == c.user.ID
}

// MaxUserLeases is how many leases one user may have in a shard. A lease without an owner counts against no user.
const MaxUserLeases = lock.MaxLeases / 4

// RequireLeases allows callers who may write or lock something. No other caller has a use for leases.
func (c *Caller) RequireLeases() Permission {
	if err := c.CheckLeasesWritable(); err != nil {
		return Permission{denial: err}
	}
	if !c.HasLogin() || c.unrestricted || c.user.MayUseLeases() {
		return c.RequireLogin()
	}
	return c.permissionUnless(apierr.Errorf(kvdpb.Reason_REASON_DENIED,
		"%s may not use leases: this requires permission to write keys or use locks", c.Name()))
}

const demotedReason = "the cluster is demoted because its standby was promoted: make the change in that cluster"

// checkNotDemoted denies changes to leases and quotas in a demoted cluster, whose successor would never see them.
// Administrators are exempt because a mirror is one, and so are ZooKeeper sessions, without which clients could not read.
func (c *Caller) checkNotDemoted() error {
	isRestrictedUser := !c.unrestricted && c.HasLogin()
	if !isRestrictedUser || !c.rules.Demoted() {
		return nil
	}
	if c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN) || c.user.Name == kvdpb.ZooKeeperNodesUser {
		return nil
	}
	return c.enforce(apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s may not change leases or quotas: %s", c.Name(), demotedReason))
}

// LeaseLimit returns how many leases the caller may have in a shard, or nil if there is no limit.
func (c *Caller) LeaseLimit() *uint32 {
	if c.unrestricted || c.onlyCountsDenials {
		return nil
	}
	return new(uint32(MaxUserLeases))
}

// LeaseRule reports whether a caller may perform an operation on a lease with the given owner.
type LeaseRule func(c *Caller, owner uint64) bool

// ReadLeaseRule is the rule for inspecting a lease. Backups and mirrors need the remaining TTLs.
func ReadLeaseRule(c *Caller, owner uint64) bool {
	return c.MayEndLease(owner) || c.HasClusterGrant(kvdpb.Grant_KIND_BACKUP)
}

// EndLeaseRule is the rule for revoking a lease.
func EndLeaseRule(c *Caller, owner uint64) bool { return c.MayEndLease(owner) }

// KeepLeaseRule is the rule for renewing a lease or attaching something to it. Any caller may do that with an ownerless
// lease, because its holder may have been unauthenticated when the lease was granted.
func KeepLeaseRule(c *Caller, owner uint64) bool { return owner == 0 || c.MayEndLease(owner) }

// LeaseOrUnusedID returns id if the rule allows the caller to use the lease, and otherwise an ID that is never assigned.
// The request proceeds with that ID, so another user's lease is indistinguishable from one that does not exist.
func (c *Caller) LeaseOrUnusedID(id, owner uint64, rule LeaseRule) uint64 {
	if rule(c, owner) {
		return id
	}
	denial := apierr.Errorf(kvdpb.Reason_REASON_DENIED,
		"%s may not use lease %d, which belongs to another user: this requires the operate role", c.Name(), id)
	if c.enforce(denial) == nil {
		return id
	}
	return lock.UnusedID(id)
}

// LocalLeaseOrUnusedID is LeaseOrUnusedID for a lease of this shard. It also returns the unused ID if id is not in local,
// because id may be granted to another user before the request takes effect. A lagging replica would thus hide a valid lease:
// unless the replica knows the lease, it must have linearized since the request arrived.
func (c *Caller) LocalLeaseOrUnusedID(local leases.Owners, id uint64, rule LeaseRule) uint64 {
	if c.unrestricted || id == 0 {
		return id
	}
	if owner, ok := local.Owner(id); ok {
		return c.LeaseOrUnusedID(id, owner, rule)
	}
	return lock.UnusedID(id)
}

// AuthorizeRenewals is LocalLeaseOrUnusedID for the leases that a message renews.
func (c *Caller) AuthorizeRenewals(local leases.Owners, renewed []uint64) []uint64 {
	if c.unrestricted {
		return renewed
	}
	ids := slices.Clone(renewed)
	for i, id := range renewed {
		ids[i] = c.LocalLeaseOrUnusedID(local, id, KeepLeaseRule)
	}
	return ids
}
