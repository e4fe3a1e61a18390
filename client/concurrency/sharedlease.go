package concurrency

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// sharedLease is the lease for a session's keys, or for all its reentrant locks in one slot. It is revoked when its last user
// drops it. Otherwise a long-lived session would renew a lease in every slot.
type sharedLease struct {
	slot uint16
	// users counts the grant while it is in progress, and each acquisition from before its request until it is known to have
	// failed or ended. Session.mu guards it.
	users int

	done chan struct{} // closed when id or err is set
	id   uint64
	err  error
}

// keyLeaseSlot is the index of the lease for keys in Session.sharedLeases. These keys may be in any slot.
const keyLeaseSlot = slot.Count

// useSharedLease returns the session's lease in a slot, and grants one if there is none. The session keeps the lease at least
// until the caller calls dropSharedLease.
func (s *Session) useSharedLease(ctx context.Context, slotID uint16, opts []client.GrantOption) (*sharedLease, error) {
	if err := s.beginCall(); err != nil {
		return nil, err
	}
	defer s.calls.leave()

	s.mu.Lock()
	lease, ok := s.sharedLeases[slotID]
	if !ok {
		lease = &sharedLease{slot: slotID, users: 1, done: make(chan struct{})}
		s.sharedLeases[slotID] = lease
		// Grant in the background, because the context of one caller must not cancel the request for the others.
		s.calls.spawn(func() { s.grantSharedLease(lease, opts) })
	}
	lease.users++
	s.mu.Unlock()

	var err error
	select {
	case <-lease.done:
		err = cmp.Or(s.Err(), lease.err)
	case <-ctx.Done():
		err = context.Cause(ctx)
	case <-s.ctx.Done():
		err = s.Err()
	}
	if err != nil {
		s.dropSharedLease(lease)
		return nil, err
	}
	return lease, nil
}

// grantSharedLease grants a shared lease for all callers that wait for it.
func (s *Session) grantSharedLease(lease *sharedLease, opts []client.GrantOption) {
	requestedAt := s.now()
	lease.id, lease.err = s.client.Grant(s.ctx, s.ttl, opts...)
	if lease.err == nil {
		lease.err = s.keepRenewed(s.ctx, lease.id, requestedAt, nil /* lock */)
	}
	if lease.err != nil {
		s.mu.Lock()
		delete(s.sharedLeases, lease.slot)
		s.mu.Unlock()
	}
	s.dropSharedLease(lease)
	close(lease.done)
}

// dropSharedLease ends one use of a lease, which may be nil. After the last one, it revokes the lease in the background.
func (s *Session) dropSharedLease(lease *sharedLease) {
	if lease == nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	lease.users--
	if lease.users > 0 || lease.err != nil {
		return
	}

	delete(s.sharedLeases, lease.slot)
	delete(s.renewals, renewal{lease: lease.id})
	s.cleanUp(func(ctx context.Context) error {
		_ = s.revokeLease(ctx, lease.id) // if this fails, the lease expires
		return nil
	})
}
