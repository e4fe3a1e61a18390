package mirror

import (
	"bytes"
	"context"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
)

// A repair corrects the TTLs, leases and versions of keys, and brings back keys that have expired only in the target. It reads
// the source at the cursor's revision, so the target stays consistent. It never changes a value or deletes a key.
//
// The source's change feed cannot fix such keys, because they have not changed there. A repair is needed when:
//
//   - The mirror resumes without knowing which target lease stands in for which source lease (see leasecopies.go). Leases
//     may also have expired in the target while the mirror was down.
//   - The source renewed a lease whose copy cannot be extended to match, so that its keys must move to a new copy.
//   - A stored TTL has become a lease, or its deadline has moved (see ttl.go).
//   - The stored cursor says that the target's keys lack their versions.

const (
	// repairBatchKeys is how many keys a repair reads from both clusters at a time.
	repairBatchKeys = 256
	// maxListedKeys is the smallest length at which LeaseState may truncate its key list, reached with maximum-size keys.
	maxListedKeys = 1000
)

// repairOnResume repairs the target unless it is known to be correct. sessionsExpired is the result of adoptLease.
func (m *mirror) repairOnResume(ctx context.Context, sessionsExpired bool) error {
	first := m.partitions[0]
	if sessionsExpired {
		m.leases.complete = false
		next := first.cursor
		next.Lease = ""
		next.Consistent = false
		if err := first.writeWithCursor(ctx, m.target, nil /* ops */, next); err != nil {
			return err
		}
	}
	if m.leases.complete && !m.lacksVersions() {
		return nil
	}

	if err := m.loadLeases(ctx, first.cursor.Revision); err != nil {
		return err
	}
	hasLeases := len(m.leases.source)+len(m.leases.unclaimed) > 0
	if hasLeases || !first.cursor.Consistent || m.lacksVersions() {
		if err := m.repairAll(ctx); err != nil {
			return err
		}
	}
	m.leases.complete = true
	first.cursor.Versions = true
	return nil
}

// lacksVersions reports whether the target's keys were written without their versions.
func (m *mirror) lacksVersions() bool { return !m.partitions[0].cursor.Versions }

// repairAll scans the source and repairs all keys that need a lease, or every key if the target lacks versions. Stored TTLs
// may be too many to wait for, and are left to scanTTLs.
func (m *mirror) repairAll(ctx context.Context) error {
	for _, p := range m.partitions {
		var keys []string
		sourceKeys := m.readPartitionKeys(ctx, m.source, p, p.sourceTag, client.KeysOnly(), client.AtRevision(m.revisionOf(p)))
		for kv, err := range sourceKeys {
			if err != nil {
				return err
			}
			if err := m.keepCursorAlive(ctx); err != nil {
				return err
			}
			if len(keys) == repairBatchKeys {
				if err := m.repairBatch(ctx, p, keys); err != nil {
					return err
				}
				keys = nil
			}

			needsLease := kv.Lease != 0 && !m.storesTTL(&kv)
			if needsLease || m.lacksVersions() {
				keys = append(keys, p.sourceTag+kv.Key)
			}
		}

		if err := m.repairBatch(ctx, p, keys); err != nil {
			return err
		}
	}
	return nil
}

// revisionOf returns the source's revision that a partition reflects. Its own cursor moves only with changes.
func (m *mirror) revisionOf(p *partition) uint64 {
	return max(p.cursor.Revision, m.partitions[0].cursor.Revision)
}

// repairLeases repairs the keys that are attached to the given leases of the source.
func (m *mirror) repairLeases(ctx context.Context, ids []uint64) error {
	keys := make([][]string, len(ids))
	err := follow.ForEach(ids, func(i int, id uint64) error {
		info, err := m.source.LeaseState(ctx, id)
		keys[i] = info.Keys
		return ignoreLeaseNotFound(err)
	})
	if err != nil {
		return err
	}

	maybeTruncated := func(list []string) bool { return len(list) >= maxListedKeys }
	if slices.ContainsFunc(keys, maybeTruncated) {
		return m.repairAll(ctx)
	}
	return m.repairKeys(ctx, slices.Concat(keys...))
}

// repairKeys repairs the given leased keys of the source.
func (m *mirror) repairKeys(ctx context.Context, keys []string) error {
	keysByPartition := make(map[*partition][]string)
	for _, key := range keys {
		if p := m.partitionOf(key); p != nil && !p.skipLeased && p.copiesKey(key, p.sourceTag) {
			keysByPartition[p] = append(keysByPartition[p], key)
		}
	}

	for p, keys := range keysByPartition {
		for batch := range slices.Chunk(keys, repairBatchKeys) {
			if err := m.repairBatch(ctx, p, batch); err != nil {
				return err
			}
		}
	}
	return nil
}

// repairBatch reads keys from both clusters, and rewrites those that the target lacks or has with the wrong metadata.
// It skips a partition that has no cursor yet.
func (m *mirror) repairBatch(ctx context.Context, p *partition, keys []string) error {
	if len(keys) == 0 || p.cursor.State == "" {
		return nil
	}

	targetKeys := make([]string, len(keys))
	for i, key := range keys {
		targetKeys[i] = p.targetKey(key)
	}
	source, err := m.source.GetMany(ctx, keys, client.AtRevision(m.revisionOf(p)))
	if err != nil {
		return err
	}
	target, err := m.target.GetMany(ctx, targetKeys)
	if err != nil {
		return err
	}

	for key, want := range source.KVs {
		have, exists := target.KVs[p.targetKey(key)]
		if m.needsRepair(&want, &have, exists) {
			p.setPending(&client.Event{KV: want})
		}
	}
	if len(p.pending) == 0 {
		return nil
	}
	return m.writePending(ctx, p)
}

// needsRepair reports whether a source key must be rewritten. It also determines the fate of the lease that the key has in the
// target.
func (m *mirror) needsRepair(want, have *client.KeyValue, exists bool) bool {
	t := &m.leases
	m.noteKey(want)
	if !exists {
		// A mirror that is behind does not bring back the keys whose deletions are on their way.
		elapsed := hasStoredTTL(want) && want.Expiry.Left() == 0
		return !elapsed
	}

	leaseGone := want.Lease != 0 && t.source[want.Lease].ID == 0
	hasCopy := have.Lease != 0 && have.Expiry == nil && have.Lease != m.lease.Load()
	switch {
	case m.storesTTL(want) && hasCopy:
		// The target has stored this TTL as a lease.
		t.unclaimed[have.Lease] = follow.Lease{ID: have.Lease}
	case leaseGone && !m.storesTTL(want) && t.unclaimed[have.Lease].ID != 0:
		// The lease expired after the cursor's revision. Keep its copy until the mirror catches up.
		t.adoptEnded(want.Lease, have.Lease)
	}
	return !m.hasMetadata(want, have) && bytes.Equal(want.Value, have.Value)
}
