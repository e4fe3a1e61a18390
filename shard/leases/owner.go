package leases

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Owner returns the ID of the user who owns a lease, or 0 if it has no owner. If known is false, the lease was not live at
// some point during the call. If this shard has neither the lease nor an attachment for it, Owner queries the lease's
// shard. The owner never changes.
func (l *Lessor) Owner(ctx context.Context, lease uint64) (owner uint64, known bool, err error) {
	if owner, known := l.replica.Leases().Owner(lease); known {
		return owner, true, nil
	}

	leaseShard := l.replica.ShardOf(uint32(slot.OfLease(lease)))
	if leaseShard == l.shard {
		reply, err := l.localOwner(ctx, lease)
		result := reply.GetLeaseRegisterSlot()
		return result.GetOwner(), result.GetRegistered(), err
	}

	reply, err := l.replica.Call(ctx, leaseShard, &peerpb.ShardRequest{
		Op: &peerpb.ShardRequest_LeaseOwner{LeaseOwner: lease},
	})
	if err != nil {
		return 0, false, fmt.Errorf("look up the owner of lease %d: %w", lease, err)
	}
	result := reply.GetLeaseRegisterSlot()
	return result.GetOwner(), result.GetRegistered(), nil
}

// localOwner returns the owner of a lease of this shard, for Owner and recordSlot on this or another node.
func (l *Lessor) localOwner(ctx context.Context, lease uint64) (*peerpb.ShardReply, error) {
	if _, err := l.replica.AwaitLeadership(ctx); err != nil {
		return nil, err
	}
	// A deposed leader may lack the lease.
	if _, found := l.replica.Leases().Get(lease); !found {
		if err := l.replica.Linearize(ctx); err != nil {
			return nil, err
		}
	}

	owned, layout := l.replica.Slots()
	info, _, found, err := l.Find(ctx, lease)
	if err != nil {
		return nil, err
	}

	// The owner slot may have moved during the lookup, to this shard or away from it.
	_, currentLayout := l.replica.Slots()
	if currentLayout != layout || !owned.Has(slot.OfLease(lease)) {
		return nil, fmt.Errorf("owner of lease %d: %w", lease, slot.ErrWrongShard)
	}
	return registerSlotReply(info, found), nil
}

func registerSlotReply(lease lock.LeaseInfo, found bool) *peerpb.ShardReply {
	return &peerpb.ShardReply{Result: &peerpb.ShardReply_LeaseRegisterSlot{
		LeaseRegisterSlot: &peerpb.LeaseRegisterSlotReply{Registered: found, Owner: lease.Owner},
	}}
}
