package consul

import (
	"context"
	"errors"
	"strings"

	"github.com/kvd-io/kvd/client"
)

// When a Consul session ends, its locks cannot be acquired again for the session's lock delay. That gives the old holder
// time to notice the loss. Delays below client.MinLeaseTTL are ignored. Otherwise each held lock has a delay key, which is
// attached to a second, longer lease (storedSession.Delay), so it remains after the session's own lease has expired. If a
// session ends early, the second lease has too much time left, so this file moves the delay keys to a shorter one.

// maxAtomicLocks is how many locks can end in one transaction with their session. Each takes a compare and up to four writes.
const maxAtomicLocks = client.MaxTxnOps/5 - 1

// startLockDelays attaches the lock delays of a session to a new lease, which expires after the lock delay. The old one
// would last longer, because it is meant to outlive a session that is still renewed.
//
// If the session still exists, the same transaction deletes it and ends its locks. With separate steps, a failure would
// let the delays run out while the locks are held, or leave them on a lease that may last for years. If the session exists
// and has more than maxAtomicLocks, nothing changes.
func (c *call) startLockDelays(ctx context.Context, s *storedSession) error {
	if s.Delay == 0 {
		return nil
	}
	state, err := c.client.LeaseState(ctx, s.Delay)
	if errors.Is(err, client.ErrLeaseNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	if len(state.Keys) == 0 {
		return nil
	}

	shortLease, err := c.client.Grant(ctx, min(s.LockDelay, maxLockDelay), client.ForLock(string(c.keyLayout)))
	if err != nil {
		return err
	}
	_, err = c.client.Transact(ctx, func(tx *client.Tx) error {
		return c.moveLockDelays(tx, s, state.Keys, shortLease)
	})
	if err != nil {
		return err
	}

	// Count the delay from the commit. If this fails, it counts from the grant.
	_, _ = c.client.KeepAlive(ctx, shortLease)
	return nil
}

// moveLockDelays is the transaction of startLockDelays.
func (c *call) moveLockDelays(tx *client.Tx, s *storedSession, delayKeys []string, lease uint64) error {
	live, err := c.readSession(tx.Get, s.ID)
	if err != nil {
		return err
	}
	if live != nil && len(delayKeys) > maxAtomicLocks {
		return nil
	}

	if _, err := c.client.Internal().Prefetch(tx, delayKeys, func(string) bool { return true }); err != nil {
		return err
	}
	attached := []string{c.keyLayout.sessionKey(s.ID)} // keys attached to the session's lease
	for _, delayKey := range delayKeys {
		kv, err := tx.Get(delayKey)
		released := errors.Is(err, client.ErrNotFound)
		heldByAnother := err == nil && kv.Lease != s.Delay
		if released || heldByAnother {
			continue
		}
		if err != nil {
			return err
		}
		if err := tx.Put(delayKey, kv.Value, client.WithLease(lease), client.AllowReserved()); err != nil {
			return err
		}

		key := strings.TrimSuffix(delayKey, lockDelaySuffix)
		attached = append(attached, key+lockHolderSuffix)
		if s.Behavior == behaviorDelete {
			attached = append(attached, key, key+metadataSuffix)
		}
	}
	if live == nil {
		return nil
	}

	for _, key := range attached {
		if err := tx.Delete(key); err != nil {
			return err
		}
	}
	return nil
}
