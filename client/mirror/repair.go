package mirror

import (
	"bytes"
	"context"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// A repair corrects the leases and versions of keys, and brings back keys that have expired only in the target. It reads the
// source at the cursor's revision, so the target stays consistent. It never changes a value or deletes a key.
//
// The source's change feed cannot fix such keys, because they have not changed there. A repair is needed when:
//
//   - The mirror resumes without knowing which target lease stands in for which source lease (see ttl.go). Leases may also
//     have expired in the target while the mirror was down.
//   - The source renewed a lease whose copy cannot be extended to match, so that its keys must move to a new copy.
//   - The target was upgraded to a feature level at which it can store the source's key versions.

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
		m.ttls.complete = false
		next := first.cursor
		next.Lease = ""
		next.Consistent = false
		if err := first.writeWithCursor(ctx, m.target, nil /* ops */, next); err != nil {
			return err
		}
	}
	if m.ttls.complete && !m.lacksVersions() {
		return nil
	}

	if err := m.loadLeases(ctx, first.cursor.Revision); err != nil {
		return err
	}
	hasLeases := len(m.ttls.source)+len(m.ttls.unclaimed) > 0
	if hasLeases || !first.cursor.Consistent || m.lacksVersions() {
		if err := m.repairAll(ctx); err != nil {
			return err
		}
	}
	m.ttls.complete = true
	first.cursor.Versions = m.copiesVersions()
	return nil
}

// lacksVersions reports whether the target's keys were written without their versions, which it now supports.
func (m *mirror) lacksVersions() bool { return m.copiesVersions() && !m.partitions[0].cursor.Versions }

// repairAll scans the source and repairs all leased keys, or every key if the target lacks versions.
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

			if kv.Lease != 0 || m.lacksVersions() {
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

// repairBatch reads keys from both clusters, and rewrites those that the target lacks or has with the wrong lease or version.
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
		leaseGone := want.Lease != 0 && m.ttls.source[want.Lease].ID == 0
		hasUnclaimedCopy := exists && m.ttls.unclaimed[have.Lease].ID != 0
		if leaseGone && hasUnclaimedCopy {
			// The lease expired after the cursor's revision. Keep its copy until the mirror catches up.
			m.ttls.adoptEnded(want.Lease, have.Lease)
		}

		onlyMetadataDiffers := exists && !m.hasMetadata(&want, &have) && bytes.Equal(want.Value, have.Value)
		if !exists || onlyMetadataDiffers {
			p.setPending(&client.Event{KV: want})
		}
	}
	if len(p.pending) == 0 {
		return nil
	}
	return m.writePending(ctx, p)
}
