package leases

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// A key with a TTL reports a lease ID, although no such lease exists until a client uses it (see fsm/ttl.go). This file makes
// the two look alike.

// KeyTTL is the TTL of a version.
type KeyTTL struct {
	TTLMs  uint64
	LeftMs int64  // negative if the TTL has elapsed
	Owner  uint64 // as in lock.LeaseInfo
	Leased bool   // a key lease determines the expiry
}

// TTLOf returns the TTL of a version that was read from this replica, which need not lead. The remaining time may be too
// long, but not too short.
func (l *Lessor) TTLOf(v *store.Version) (ttl KeyTTL, ok bool) {
	if info, granted := l.replica.Leases().Get(v.Lease); granted && info.ForKey {
		return KeyTTL{TTLMs: info.TTLMs, LeftMs: l.TimeLeft(v.Lease).Milliseconds(), Owner: info.Owner, Leased: true}, true
	}
	if v.Expiry == nil {
		return KeyTTL{}, false
	}
	return KeyTTL{TTLMs: v.Expiry.TTLMs, LeftMs: l.LeftMs(v.Expiry), Owner: v.Expiry.Owner}, true
}

// LeftMs returns an upper bound on the time until the deadline of a version that was read from this replica.
func (l *Lessor) LeftMs(e *store.Expiry) int64 { return fsm.LeftMs(e, l.timers.clock.estimateMs()) }

// Find returns a lease of this shard. If the ID belongs to a key's TTL, it describes the TTL as a lease, and returns the key.
func (l *Lessor) Find(ctx context.Context, id uint64) (info lock.LeaseInfo, key []byte, found bool, err error) {
	if info, granted := l.replica.Leases().Get(id); granted {
		return info, nil, true, nil
	}
	v, found, err := l.replica.Store().FindByLease(ctx, id)

	// The lease may have been granted meanwhile, and have outlived its key.
	if info, granted := l.replica.Leases().Get(id); granted {
		return info, nil, true, nil
	}
	if owned, _ := l.replica.Slots(); !found || !owned.Has(slot.OfLease(id)) {
		return lock.LeaseInfo{}, nil, false, err
	}

	return lock.LeaseInfo{
		ID:            id,
		TTLMs:         v.Expiry.TTLMs,
		ElapsedMs:     v.Expiry.TTLMs - uint64(max(l.LeftMs(v.Expiry), 0)),
		GrantRevision: v.ModRevision,
		ForKey:        true,
		Slots:         []uint32{uint32(slot.OfLease(id))},
		Owner:         v.Expiry.Owner,
	}, v.Key, true, nil
}

// Owners looks up the owners of the leases and TTLs that a replica knows, during one request.
type Owners struct {
	ctx    context.Context //nolint:containedctx // scoped to the request
	lessor *Lessor
}

// Owners returns the lookup for a request.
func (l *Lessor) Owners(ctx context.Context) Owners { return Owners{ctx, l} }

// Owner is like lock.Leases.Owner. A lease is also unknown if the request is canceled or the store has failed.
func (o Owners) Owner(id uint64) (owner uint64, known bool) {
	if owner, known := o.lessor.replica.Leases().Owner(id); known {
		return owner, true
	}
	info, _, found, _ := o.lessor.Find(o.ctx, id)
	return info.Owner, found
}

// renewKeyTTLs completes the results of renew, which has linearized the replica. It grants and renews the leases whose IDs
// belong to the TTLs of keys. The other leases of the request wait for that for at most maxSharedClearWait.
func (l *Lessor) renewKeyTTLs(ctx context.Context, leases []uint64, ttls []time.Duration) error {
	var ids []uint64
	var positions []int // of ids in leases
	for i, id := range leases {
		if ttls[i] != 0 {
			continue
		}
		info, key, found, err := l.Find(ctx, id)
		switch {
		case err != nil:
			return err
		case key != nil: // only this proves that all replicas know the command
			ids = append(ids, id)
			positions = append(positions, i)
		case found && !info.Ending:
			ttls[i] = Unconfirmed // it was granted, or has arrived with its slot, since the renewal
		}
	}
	if len(ids) == 0 {
		return nil
	}

	grantCtx := ctx
	if len(ids) < len(leases) {
		var cancel context.CancelFunc
		grantCtx, cancel = context.WithTimeout(ctx, maxSharedClearWait)
		defer cancel()
	}
	renewed, err := l.grantAndRenew(grantCtx, ids)
	timedOut := err != nil && grantCtx.Err() != nil && ctx.Err() == nil
	if err != nil && !timedOut {
		return err
	}

	for k, i := range positions {
		ttls[i] = Unconfirmed
		if !timedOut {
			ttls[i] = renewed[k]
		}
	}
	return nil
}

// grantAndRenew is KeepAlive for the TTLs of keys.
func (l *Lessor) grantAndRenew(ctx context.Context, ids []uint64) ([]time.Duration, error) {
	op := &logpb.LeaseOp{Op: &logpb.LeaseOp_GrantForKeys{GrantForKeys: &logpb.LeaseGrantForKeys{Leases: ids}}}
	outcomes, err := l.replica.Propose(ctx, leaseCommand(op), 0 /* above */)
	if err != nil {
		return nil, err
	}

	ttls, err := l.renew(ctx, ids)
	for i, ttl := range ttls {
		if ttl == 0 && outcomes[0].Code == fsm.LimitReached {
			ttls[i] = Unconfirmed // admission rejects the retry, and names the limit
		}
	}
	return ttls, err
}
