package archive

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// A TTL is stored in the line of its key. Granted leases need records of their own, because their renewals are not in the
// change feed. They determine the expiry of the keys that clients have attached to them, of keys whose TTL was renewed
// through its lease ID, and of all keys whose TTL was written before release 1.2.0.

const (
	// leaseDir holds lease expiry records: all leases for each base, and the new or renewed leases for each segment.
	leaseDir = "leases"
	// maxRecordLeases keeps a record below MaxObjectBytes.
	maxRecordLeases = 50_000
	// minRenewal is the smallest change in a lease's expiry that is treated as a renewal rather than as request latency.
	minRenewal = 2 * time.Second
	// maxFollowerLag bounds how far before a base a restore looks for its leases. A stopped follower holds the history for at
	// most a day.
	maxFollowerLag = 25 * time.Hour
	// concurrentRecordReads is how many of these earlier records a restore reads concurrently.
	concurrentRecordReads = 16
)

// hasOwnExpiry reports whether a key expires by a TTL that no lease has taken over.
func hasOwnExpiry(kv client.KeyValue) bool { return kv.Expiry != nil && !kv.Expiry.Leased }

// archivedVersion returns the line of a key in a base or segment. It omits the expiry of a lease, which has its own record.
func archivedVersion(kv client.KeyValue) *line.KeyVersion {
	if !hasOwnExpiry(kv) {
		kv.Expiry = nil
	}
	return line.FromKeyValue(kv)
}

// ExpiryOf returns the TTL that a copy of a key should get, which may have elapsed. It returns nil if the key is permanent,
// ends with its session, or is attached to a lease that is not in leases.
func ExpiryOf(l *line.KeyVersion, leases follow.Leases) *client.Expiry {
	lease := leases[l.Lease]

	// The key's lease may have been renewed after the line was written.
	if e := l.Expiry; e != nil && !lease.Expires.After(e.At) {
		lease = follow.Lease{ID: l.Lease, TTL: e.TTL, Expires: e.At, Owner: e.Owner, KeyTTL: true}
	}
	if !outlivesOwner(l.Key, lease) {
		return nil
	}
	return &client.Expiry{TTL: lease.TTL, At: lease.Expires, Owner: lease.Owner}
}

// outlivesOwner reports whether a copy of a key gets the time that its lease has left. As in etcd, that includes the keys that
// applications attach to their sessions. It excludes locks and kvd's own records of a session, such as ephemeral znodes, queue
// claims and the members of a barrier, which would block or mislead the clients that remain.
func outlivesOwner(key string, lease follow.Lease) bool {
	if lease.IsTTLOf(key) {
		return true
	}
	isApplicationKey := !reserved.Is([]byte(key)) || (slot.InEtcdKeyspace([]byte(key)) && !kvdpb.IsKeyspaceRecord([]byte(key)))
	return lease.TTL > 0 && isApplicationKey && !IsLockKey(key, lease.ID)
}

// IsLockKey reports whether a key is named after its lease, as those of etcd locks and elections are. It is never restored, not
// even as a permanent key, which would hold the lock forever.
func IsLockKey(key string, lease uint64) bool {
	return lease != 0 && strings.HasSuffix(key, "/"+strconv.FormatUint(lease, 16))
}

// putLeases stores leases, and returns the names of the records.
func (a *Archive) putLeases(
	ctx context.Context, cluster string, revision uint64, leases follow.Leases,
) (names []string, err error) {
	all := slices.Collect(maps.Values(leases))
	known := slices.DeleteFunc(all, func(l follow.Lease) bool { return l.Expires.IsZero() })
	for chunk := range slices.Chunk(known, maxRecordLeases) {
		data, err := json.Marshal(chunk)
		if err == nil {
			err = a.putRecord(ctx, cluster, leaseDir, revision, data)
		}
		if err != nil {
			return nil, fmt.Errorf("store TTLs: %w", err)
		}
		names = append(names, recordName(revision, data))
	}
	return names, nil
}

// Leases returns the last known expiry of the granted leases in a base and its segments, unless they have expired. Backups
// before 1.1.0 have none.
func (a *Archive) Leases(ctx context.Context, m *Manifest, segments []Segment) (follow.Leases, error) {
	return a.leasesAt(ctx, m, segments, time.Now())
}

// leasesAt is Leases for those that had not expired at a cutoff time.
func (a *Archive) leasesAt(ctx context.Context, m *Manifest, segments []Segment, cutoff time.Time) (follow.Leases, error) {
	names := slices.Clone(m.LeaseRecords)
	var earlier []string
	if end := lastRevision(nil /* bases */, segments); end > m.Revision {
		objects, err := a.store.List(ctx, path.Join(m.Cluster, leaseDir))
		if err != nil {
			return nil, fmt.Errorf("list TTLs: %w", err)
		}
		for _, o := range objects {
			rev, ok := recordRevision(o.Name)
			switch {
			case !ok, rev > end:
			case rev > m.Revision:
				names = append(names, o.Name)
			case m.Revision-rev <= revision.FromDuration(maxFollowerLag):
				earlier = append(earlier, o.Name)
			}
		}
	}

	leases, err := a.earlierLeases(ctx, m.Cluster, earlier, cutoff)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		record, err := a.readLeases(ctx, m.Cluster, name)
		if err != nil {
			return nil, err
		}
		keepLatestExpiry(leases, record, cutoff)
	}
	return leases, nil
}

// earlierLeases returns the unexpired leases in records that precede a base. A lagging follower of 1.1.0 stored new leases
// only under the revision that it had reached, even if they were granted after the base.
//
// It skips corrupt and missing records: they may be pruned at any time, and must not invalidate a later base.
func (a *Archive) earlierLeases(ctx context.Context, cluster string, names []string, cutoff time.Time) (follow.Leases, error) {
	leases := make(follow.Leases)
	for chunk := range slices.Chunk(names, concurrentRecordReads) {
		records := make([][]follow.Lease, len(chunk))
		err := follow.ForEach(chunk, func(i int, name string) (err error) {
			records[i], err = a.readLeases(ctx, cluster, name)
			if errors.As(err, new(*CorruptError)) {
				return nil
			}
			return err
		})
		if err != nil {
			return nil, err
		}

		for _, record := range records {
			keepLatestExpiry(leases, record, cutoff)
		}
	}
	return leases, nil
}

func (a *Archive) readLeases(ctx context.Context, cluster, name string) (record []follow.Lease, err error) {
	data, err := a.readRecord(ctx, cluster, leaseDir, name)
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(data, &record); err != nil {
		return nil, &CorruptError{path.Join(cluster, leaseDir, name), err}
	}
	return record, nil
}

// keepLatestExpiry adds a record to leases, which may already have later renewals. It omits what expires before cutoff.
func keepLatestExpiry(leases follow.Leases, record []follow.Lease, cutoff time.Time) {
	for _, lease := range record {
		if lease.Expires.After(leases[lease.ID].Expires) && !lease.Expires.Before(cutoff) {
			leases[lease.ID] = lease
		}
	}
}

// storeLeases stores the leases of a base, if its source is a cluster.
func (w *baseWriter) storeLeases(ctx context.Context, s Source) (err error) {
	cluster, ok := s.(interface {
		Leases(context.Context, map[uint64]string) (follow.Leases, error)
	})
	if !ok {
		return nil
	}

	leases, err := cluster.Leases(ctx, w.keyByLease)
	if err != nil {
		return fmt.Errorf("back up TTLs: %w", err)
	}
	w.manifest.LeaseRecords, err = w.archive.putLeases(ctx, w.manifest.Cluster, w.manifest.Revision, leases)
	return err
}

// Leases returns the leases that existed during Begin, and those in keyByLease.
func (s *clusterSource) Leases(ctx context.Context, keyByLease map[uint64]string) (follow.Leases, error) {
	return s.leases, s.leases.Resolve(ctx, s.client, keyByLease)
}

// lookUpLeases fetches the events' granted leases immediately, because they may expire before the segment is stored.
func (f *archiveSink) lookUpLeases(ctx context.Context, events []*client.Event) error {
	keyByLease := make(map[uint64]string)
	for _, e := range events {
		isLeased := !e.Deleted && e.KV.Lease != 0 && !hasOwnExpiry(e.KV)
		if isLeased && f.storedLeases[e.KV.Lease].ID == 0 {
			keyByLease[e.KV.Lease] = e.KV.Key
		}
	}
	return f.newLeases.Resolve(ctx, f.client, keyByLease)
}

// storeLeases stores the leases that are new or renewed, before the segment that ends at a revision.
func (f *archiveSink) storeLeases(ctx context.Context, revision uint64) error {
	current, err := follow.ListLeases(ctx, f.client)
	if err != nil {
		return err
	}
	listedAt, err := follow.SeenRevision(ctx, f.client)
	if err != nil {
		return err
	}

	// For a lease that was not renewed, remember the stored expiry, so that small renewals add up until they are stored.
	for id, lease := range current {
		if stored := f.storedLeases[id]; lease.Expires.Sub(stored.Expires) < minRenewal {
			current[id] = stored
			continue
		}
		f.listedAt[id] = listedAt
		if lease.Expires.After(f.newLeases[id].Expires) {
			f.newLeases[id] = lease
		}
	}

	// Every segment would list all sessions again, and they expire before a restore could use them.
	maps.DeleteFunc(f.newLeases, func(_ uint64, l follow.Lease) bool { return l.IsSession() })
	if _, err := f.archive.putLeases(ctx, f.clusterID, revision, f.newLeases); err != nil {
		return err
	}
	f.storedLeases = current

	// The list may be far ahead of the segment. A base in between lacks these leases, and pruning deletes the records before
	// that base. So the leases are stored again until a segment has passed the list.
	maps.DeleteFunc(f.listedAt, func(_, listedAt uint64) bool { return listedAt < revision })
	maps.DeleteFunc(f.newLeases, func(id uint64, _ follow.Lease) bool { return f.listedAt[id] == 0 })
	return nil
}
