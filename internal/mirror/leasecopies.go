package mirror

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
)

// A TTL is a lease if it was granted or stored as one, or once a client has renewed the key's lease ID or attached something to it.
// Each such lease has a copy in the target, which expires slightly later. Renewals are not in the change feed, so the mirror polls
// for them.
//
// For example, take a key that is written at 12:00:00 with a lease of 60 seconds:
//
//  1. grantLeases grants a copy that expires at 12:01:30, which is ttlGrace after the source's lease.
//  2. At 12:00:40 the source's lease is renewed until 12:01:40. The next poll finds the margin below minTTLGrace, and
//     copyRenewals renews the copy until about 12:02:10.
//  3. The source's lease expires. refreshSourceLeases notes the source's revision in endedBy, but keeps the copy until the
//     mirror has reached that revision, because changes that are still on their way may refer to the lease.
//  4. The copy becomes unclaimed, and revokeUnclaimed revokes it if nothing is attached to it.
//
// The change feed does not show either that a stored TTL has become a lease. The poll finds that lease in the source's list, and
// moves the target's key to a copy of it.
//
// The mapping from leases to copies is kept only in memory. After a restart all copies are unclaimed, and the mirror adopts
// them again by comparing the leases that the same key has in both clusters.

// The delay between polls is leasePollBackoff times the duration of a poll, capped at minTTLGrace.
const leasePollBackoff = 10

// leaseCopies tracks the source's leases and their copies in the target.
type leaseCopies struct {
	listed    follow.Leases     // the source's last list
	source    follow.Leases     // those in listed, and the leases that changes on their way may refer to
	copies    follow.Leases     // target leases, by source lease ID
	unclaimed follow.Leases     // target leases that are not known to be copies
	endedBy   map[uint64]uint64 // maps each ended source lease to a revision by which its keys were detached
	complete  bool              // all keys in the target have the right lease
	nextPoll  time.Time
	polledAt  uint64 // see Cursor.RenewalsUpTo
}

// loadLeases resets m.leases from the current leases of both clusters. revision is the source revision that the target
// reflects.
func (m *mirror) loadLeases(ctx context.Context, revision uint64) (err error) {
	listed, err := follow.ListLeases(ctx, m.source)
	m.leases = leaseCopies{
		listed:   listed,
		source:   maps.Clone(listed),
		copies:   make(follow.Leases),
		endedBy:  make(map[uint64]uint64),
		polledAt: revision,
	}
	if err != nil {
		return err
	}

	m.leases.unclaimed, err = follow.ListLeases(ctx, m.target)
	maps.DeleteFunc(m.leases.unclaimed, func(_ uint64, l follow.Lease) bool { return l.IsSession() })
	return err
}

// targetLease returns the target lease for a source key, or 0 if it needs none or none has been granted yet.
func (m *mirror) targetLease(kv *client.KeyValue) uint64 {
	switch {
	case kv.Lease == 0, m.storesTTL(kv):
		return 0
	case m.leases.source[kv.Lease].IsTTLOf(kv.Key):
		return m.leases.copies[kv.Lease].ID
	}
	return m.lease.Load()
}

// adoptCopy adopts the lease that a source key has in the target, if an earlier process has granted it as a copy that still fits.
func (t *leaseCopies) adoptCopy(kv *client.KeyValue, copyID uint64) {
	lease, candidate := t.source[kv.Lease], t.unclaimed[copyID]
	needsCopy := lease.IsTTLOf(kv.Key) && t.copies[kv.Lease].ID == 0
	hasFullTTL := candidate.TTL >= lease.TTL
	if needsCopy && hasFullTTL && fits(candidate.Expires, lease.Expires) {
		t.copies[kv.Lease] = candidate
		delete(t.unclaimed, copyID)
	}
}

// grantLeases grants the leases that the pending changes need in the target. It may write the first partition's cursor.
func (m *mirror) grantLeases(ctx context.Context) error {
	for _, p := range m.partitions {
		if err := m.grantPartitionLeases(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

// grantPartitionLeases grants a copy for each TTL in p's pending changes that needs one. Other leased keys share the session
// lease.
func (m *mirror) grantPartitionLeases(ctx context.Context, p *partition) error {
	keyByLease := make(map[uint64]string)
	for key, e := range p.pending {
		m.noteKey(&e.KV)
		if !e.Deleted && e.KV.Lease != 0 && !p.skipLeased && !m.storesTTL(&e.KV) {
			keyByLease[e.KV.Lease] = key
		}
	}
	if err := m.leases.source.Resolve(ctx, m.source, keyByLease); err != nil {
		return err
	}

	uncopied := make(follow.Leases)
	for key, e := range p.pending {
		if keyByLease[e.KV.Lease] == "" || m.targetLease(&e.KV) != 0 {
			continue
		}
		if lease := m.leases.source[e.KV.Lease]; lease.IsTTLOf(key) {
			uncopied[lease.ID] = lease
		} else if err := m.ensureSessionLease(ctx); err != nil {
			return err
		}
	}

	leases := slices.Collect(maps.Values(uncopied))
	copies := make([]follow.Lease, len(leases))
	err := follow.ForEach(leases, func(i int, lease follow.Lease) (err error) {
		copies[i], err = lease.GrantCopy(ctx, m.target, p.targetKey(keyByLease[lease.ID]), ttlGrace)
		return err
	})
	for i, granted := range copies {
		if granted.ID != 0 {
			m.leases.copies[leases[i].ID] = granted
		}
	}
	return err
}

// pollLeases copies renewals, and revokes copies that are no longer needed. No changes may be pending.
func (m *mirror) pollLeases(ctx context.Context) error {
	began := time.Now()
	if began.Before(m.leases.nextPoll) {
		return nil
	}

	previous := m.leases.listed
	if err := m.refreshSourceLeases(ctx); err != nil {
		return err
	}
	delay := max(leasePollBackoff*time.Since(began), cursorInterval/2)
	m.leases.nextPoll = time.Now().Add(min(delay, minTTLGrace))

	var granted []uint64 // leases that may have replaced a stored TTL
	for id, lease := range m.leases.listed {
		if lease.KeyTTL && previous[id].ID == 0 {
			granted = append(granted, id)
		}
	}
	released, err := m.copyRenewals(ctx)
	if err == nil {
		err = m.repairLeases(ctx, append(granted, released...))
	}
	if err != nil {
		m.leases.complete = false
		return err
	}

	m.leases.polledAt = m.receivedUpTo
	return m.revokeUnclaimed(ctx)
}

// refreshSourceLeases updates the source's leases, and releases the copies of those that have ended.
func (m *mirror) refreshSourceLeases(ctx context.Context) error {
	t := &m.leases
	listed, err := follow.ListLeases(ctx, m.source)
	if err != nil {
		return err
	}

	// Read the revision after the list: a lease stays listed until all of its keys are gone.
	var revision uint64
	if len(t.source) > 0 {
		revision, err = follow.SeenRevision(ctx, m.source)
		if err != nil {
			return err
		}
	}
	t.listed = listed
	maps.Copy(t.source, listed)

	for id := range t.source {
		endedBy, ended := t.endedBy[id]
		switch {
		case listed[id].ID != 0:
			delete(t.endedBy, id)
		case !ended:
			t.endedBy[id] = revision
		case endedBy <= m.receivedUpTo:
			t.release(id)
			delete(t.source, id)
			delete(t.endedBy, id)
		}
	}
	return nil
}

// adoptEnded adopts the copy of a lease that the source no longer knows, and derives the lease's expiry from it.
func (t *leaseCopies) adoptEnded(id, copyID uint64) {
	granted := t.unclaimed[copyID]
	t.source[id] = follow.Lease{
		ID:      id,
		Expires: granted.Expires.Add(-ttlGrace),
		Owner:   granted.Owner,
		KeyTTL:  true,
	}
	t.copies[id] = granted
	delete(t.unclaimed, copyID)
}

// release stops using the copy of a lease.
func (t *leaseCopies) release(id uint64) {
	if granted, ok := t.copies[id]; ok {
		t.unclaimed[granted.ID] = granted
		delete(t.copies, id)
	}
}

// expiringEarly returns the IDs of the source leases whose copies no longer outlive them by a sufficient margin.
func (t *leaseCopies) expiringEarly() (ids []uint64) {
	for id, granted := range t.copies {
		minMargin := minTTLGrace
		if granted.TTL >= client.MaxLeaseTTL {
			minMargin = -minTTLGrace // the maximum TTL leaves no room for a grace period
		}
		margin := granted.Expires.Sub(t.source[id].Expires)
		if margin < minMargin {
			ids = append(ids, id)
		}
	}
	return ids
}

// copyRenewals renews the copies that would expire too early. It releases those whose TTL does not fit, and returns the IDs of
// their source leases.
func (m *mirror) copyRenewals(ctx context.Context) (released []uint64, err error) {
	t := &m.leases
	renewed := t.expiringEarly()
	now := time.Now()
	extended := make([]bool, len(renewed))
	err = follow.ForEach(renewed, func(i int, id uint64) error {
		granted := t.copies[id]
		if !fits(now.Add(granted.TTL), t.source[id].Expires) {
			return nil
		}
		_, err := m.target.KeepAlive(ctx, granted.ID)
		extended[i] = err == nil
		return ignoreLeaseNotFound(err)
	})
	if err != nil {
		return nil, err
	}

	for i, id := range renewed {
		if granted := t.copies[id]; extended[i] {
			granted.Expires = now.Add(granted.TTL)
			t.copies[id] = granted
		} else {
			t.release(id)
			released = append(released, id)
		}
	}
	return released, nil
}

// revokeUnclaimed revokes the unclaimed leases that have neither keys nor locks, so that long TTLs do not pile up.
func (m *mirror) revokeUnclaimed(ctx context.Context) error {
	ids := slices.Collect(maps.Keys(m.leases.unclaimed))
	err := follow.ForEach(ids, func(_ int, id uint64) error {
		info, err := m.target.LeaseState(ctx, id)
		if err == nil && len(info.Keys)+len(info.Locks) == 0 {
			err = m.target.Revoke(ctx, id)
		}
		return ignoreLeaseNotFound(err)
	})
	if err == nil {
		clear(m.leases.unclaimed)
	}
	return err
}

func ignoreLeaseNotFound(err error) error {
	if errors.Is(err, client.ErrLeaseNotFound) {
		return nil
	}
	return err
}
