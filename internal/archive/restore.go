package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/revision"
)

// A restore loads a base (a full backup), with the changes of later segments applied, into a new cluster:
//
//  1. Admin.BeginRestore closes the shards to other clients. A cluster that is in use rejects it, and
//     checkHistory does so for one that has deleted newer keys. Before that, planAccess checks that step 3 can succeed.
//  2. storeRestoreNote records the revision to restore and the cutoff (see restorettl.go) in the new cluster. This record is
//     called the note.
//  3. importAll restores the users (see restoreaccess.go), imports the keys with their TTLs, and verifies the hash of each
//     shard.
//  4. Admin.FinishRestore opens the shards.
//  5. runPostImportSteps grants the leases that some keys need, and deletes the note. With RestoreOptions.Initial, it also
//     ends the cluster's wait for a restore with Admin.CompleteRestore.
//
// The process may be killed at any step, so Restore infers from the cluster how far an earlier run got:
//
//	step 1    has keys  meaning                              action
//	accepted  no        nothing was imported yet             steps 2 to 5
//	accepted  yes       interrupted before step 4            steps 3 to 5, for the revision in the note
//	rejected  either    past step 4, or otherwise in use     at most step 5; see restoreOpenCluster

const (
	// maxImportKeys and maxImportBytes limit the keys that one call imports.
	maxImportKeys  = 10_000
	maxImportBytes = 4 << 20
)

// RestoreOptions configure Restore.
type RestoreOptions struct {
	// Revision is the revision to restore, with the Segments that lead there from the base. 0 restores the base alone.
	Revision uint64
	Segments []Segment
	// RevisionIsDefault means that the user has not chosen Revision. Restore may then finish an interrupted restore of an
	// earlier default instead, because the default changes while the archive grows.
	RevisionIsDefault bool
	// WithLeased restores all keys with a TTL or lease as permanent keys, except for IsLockKey. Otherwise keys keep their
	// remaining TTLs, and expired keys and session keys are skipped.
	WithLeased bool
	// DiscardHistory allows the restore although the cluster's history has writes after the restore point.
	DiscardHistory bool
	// KeysOnly omits the users, roles, quotas, keyspaces and policy, even if that leaves the keys unprotected.
	KeysOnly bool
	// Initial is for a cluster that awaits a restore, which Restore finally opens. It requires client.Config.Restorer.
	Initial bool
	// Progress is called after each key with the number of keys restored so far.
	Progress func(keys uint64)
	// OnGrant is called with each lease that the restore grants. Calls do not overlap.
	OnGrant func(lease uint64)

	leases follow.Leases // empty with WithLeased
	cutoff time.Time     // keys that expire earlier are skipped; may be zero, see restorettl.go
}

// RestoreResult is the result of Restore.
type RestoreResult struct {
	KeyCount      uint64
	SkippedLeased uint64 // keys skipped because they have expired or belong to sessions
	Revision      uint64 // the revision that was restored
	Unchanged     bool   // the cluster already had exactly these keys
	WithUsers     bool   // this call has restored users and roles
	Notice        string // message to the operator about the restored users and policy
}

// Restore populates an empty cluster with the keys of a base, or of a later revision. Reads and writes of other clients
// block until it has finished. An interrupted restore resumes when Restore is called again.
//
// The users, roles, quotas and keyspaces come first, and are added to the cluster's own. If that is impossible or would not protect
// the keys, the error is ErrNeedsAdministrator or ErrUnprotected.
//
// Keys keep their revisions, unless they need a granted lease. Later revisions, fencing tokens and lease IDs are above the old cluster's.
// Sessions, locks and write deduplication records are not restored.
func (a *Archive) Restore(ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions) (RestoreResult, error) {
	var result RestoreResult
	last, err := a.lastSegmentEnd(ctx, m)
	if err != nil {
		return result, err
	}

	// The new cluster must continue above every revision that the old one may have issued.
	oldClusterNow := revision.FromTime(time.Now().Add(m.ClusterClockAhead))
	revisionFloor := max(o.Revision, m.Revision, last, oldClusterNow) + revision.FromDuration(revision.SuccessorMargin)
	rejection := checkHistory(ctx, c, max(o.Revision, m.Revision), o)
	if rejection == nil {
		if _, err := a.planAccess(ctx, c, m, o); err != nil {
			return result, err
		}
		rejection = c.Admin().BeginRestore(ctx, revisionFloor)
	}
	if rejection != nil && !errors.Is(rejection, client.ErrRefused) {
		return result, rejection
	}

	m, o, err = a.prepareRestore(ctx, c, m, o, rejection == nil /* closed */)
	if err != nil {
		return result, cmp.Or(rejection, err)
	}

	result.Revision = max(o.Revision, m.Revision)
	if rejection != nil {
		err := a.restoreOpenCluster(ctx, c, m, o, &result, rejection)
		return result, err
	}

	counts, err := a.importAll(ctx, c, m, o, &result)
	if err != nil {
		return result, err
	}
	if err := c.Admin().FinishRestore(ctx); err != nil {
		return result, err
	}
	err = a.runPostImportSteps(ctx, c, m, o, counts, &result)
	return result, err
}

// prepareRestore returns the base and options to use, with the backup's leases loaded. If the cluster has keys, the note of
// the earlier run determines them. If it is empty and BeginRestore has closed it, prepareRestore stores a new note.
func (a *Archive) prepareRestore(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, closed bool,
) (*Manifest, RestoreOptions, error) {
	interrupted, err := HasKeys(ctx, c)
	if err != nil {
		return m, o, err
	}

	if interrupted {
		m, o, err = a.resumeRestore(ctx, c, m, o)
		if err != nil {
			return m, o, err
		}
	} else if closed {
		if !o.WithLeased {
			o.cutoff = time.Now().Truncate(time.Millisecond) // the note has milliseconds
		}
		storeRestoreNote(ctx, c, m, o)
	}

	if !o.WithLeased {
		o.leases, err = a.leasesAt(ctx, m, o.Segments, o.cutoff)
	}
	return m, o, err
}

// restoreOpenCluster handles a cluster that has rejected BeginRestore. An earlier run may have been interrupted just after it
// had opened the shards, so the restore still succeeds if the cluster has exactly the expected keys.
func (a *Archive) restoreOpenCluster(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, result *RestoreResult, rejection error,
) error {
	result.Unchanged = a.compareAndCountKeys(ctx, c, m, o, result)
	if result.Unchanged {
		// The users have come before the keys, and may have been changed since.
		var err error
		if o.Initial {
			err = a.restoreAccess(ctx, c, m, o, result)
		} else if !o.KeysOnly {
			err = a.CheckProtection(ctx, c, m, o)
		}
		if err != nil {
			return err
		}
		return a.runPostImportSteps(ctx, c, m, o, nil /* counts */, result)
	}

	// The keys of an unfinished restore must get their leases even if clients have written since.
	note, err := findRestoreNote(ctx, c, m)
	unfinished := err == nil && note != nil
	if unfinished && !o.Initial {
		discardedResult := *result
		if err := a.runPostImportSteps(ctx, c, m, o, nil /* counts */, &discardedResult); err != nil {
			return err
		}
	}
	return rejection
}

// runPostImportSteps does the work that needs open shards. It deletes the note last, because a rerun needs it. counts is nil if
// an earlier run has imported the keys.
func (a *Archive) runPostImportSteps(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, counts *ttlCounts, result *RestoreResult,
) error {
	if err := a.restoreLeases(ctx, c, m, o, counts, result); err != nil {
		return err
	}
	if !o.KeysOnly {
		if err := completeAccess(ctx, c, o); err != nil {
			return err
		}
	}
	deleteRestoreNote(ctx, c, m)
	return nil
}

// lastSegmentEnd returns the highest revision in the segments of m's cluster, even if it lies beyond the restore point.
func (a *Archive) lastSegmentEnd(ctx context.Context, m *Manifest) (last uint64, err error) {
	segments, err := a.Segments(ctx, m.Cluster)
	for _, s := range segments {
		last = max(last, s.To)
	}
	return last, err
}

// HasKeys reports whether any replica has keys. Unlike a read it works in a closed cluster, too.
func HasKeys(ctx context.Context, c *client.Client) (bool, error) {
	st, err := c.Admin().Status(ctx)
	replicaHasKeys := func(r client.ReplicaStatus) bool { return r.Keys > 0 }
	shardHasKeys := func(s client.ShardStatus) bool { return s.Slots > 0 && slices.ContainsFunc(s.Replicas, replicaHasKeys) }
	return slices.ContainsFunc(st.Shards, shardHasKeys), err
}

// importableVersion returns the version of a key, or the nearest one that agrees with its revisions. Up to release 1.2.0, Import
// accepted any version, and backups of such keys must remain restorable.
func importableVersion(kv *line.KeyVersion) uint64 {
	if kv.CreateRevision == kv.ModRevision {
		return 1
	}
	return max(kv.Version, 2)
}

// importAll imports all keys into a closed cluster, and then compares the hashes of its shards.
func (a *Archive) importAll(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, result *RestoreResult,
) (*ttlCounts, error) {
	target := NewClusterSource(c)
	_, owners, err := target.HistoryIDAndOwners(ctx)
	if err != nil {
		return nil, err
	}

	// Users cannot be restored twice, so wait until the first keys fix the restore point.
	restoreAccess := sync.OnceValue(func() error { return a.restoreAccess(ctx, c, m, o, result) })

	counts := newTTLCounts()
	hasher := newShardHasher(owners)
	var batch []client.KeyValue
	size := 0
	flush := func() error {
		if err := restoreAccess(); err != nil {
			return err
		}
		err := c.Admin().Import(ctx, batch)
		batch = batch[:0]
		size = 0
		return err
	}

	for kv, err := range replaceCursors(a.KeysAt(ctx, m, o.Segments, result.Revision), result.Revision) {
		if err != nil {
			return nil, err
		}
		if o.skipsLeased(kv) {
			result.SkippedLeased++
			continue
		}

		counts.add(&o, kv)
		kv.Version = importableVersion(kv)
		imported := client.KeyValue{
			Key:            kv.Key,
			Value:          kv.Value,
			CreateRevision: kv.CreateRevision,
			ModRevision:    kv.ModRevision,
			Version:        kv.Version,
			Expiry:         o.expiryOf(kv),
		}
		batch = append(batch, imported)
		kv.Lease = 0 // a closed shard hashes no lease IDs
		hasher.add(kv)

		size += len(kv.Key) + len(kv.Value)
		if len(batch) == maxImportKeys || size >= maxImportBytes {
			if err := flush(); err != nil {
				return nil, err
			}
		}

		if internalkeys.IsMirrorCursor(kv.Key) {
			continue
		}
		result.KeyCount++
		if o.Progress != nil {
			o.Progress(result.KeyCount)
		}
	}
	if err := flush(); err != nil {
		return nil, err
	}

	imported, err := target.Hashes(ctx, 0 /* rev */, owners)
	if err != nil {
		return nil, err
	}
	if err := compareShards("the restored cluster", imported, hasher.shardHashes()); err != nil {
		return nil, fmt.Errorf("the cluster remains closed: %w; if an earlier attempt used a different restore point, specify that one, or "+
			"start over with a new cluster", err)
	}
	return counts, nil
}

// compareAndCountKeys reports whether a cluster has exactly the keys that a restore would import, and counts them in result.
func (a *Archive) compareAndCountKeys(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, result *RestoreResult,
) bool {
	next, stop := iter.Pull2(withoutCursors(c.Range(ctx, client.IncludeReserved())))
	defer stop()

	got, readErr, more := next()
	for want, err := range a.KeysAt(ctx, m, o.Segments, max(o.Revision, m.Revision)) {
		if err != nil {
			return false
		}
		if internalkeys.IsMirrorCursor(want.Key) {
			continue
		}
		if o.skipsLeased(want) {
			result.SkippedLeased++
			continue
		}

		expiry := o.expiryOf(want)
		found := more && got.Key == want.Key && bytes.Equal(got.Value, want.Value)
		revisionOK := got.ModRevision == want.ModRevision || expiry != nil // attaching a lease rewrites the key
		if readErr != nil {
			return false
		}
		if found && revisionOK {
			result.KeyCount++
			got, readErr, more = next()
			continue
		}

		// A key may be missing only if its TTL has expired.
		if expiry == nil || expiry.Left() > 0 {
			return false
		}
		result.SkippedLeased++
	}
	return !more
}

// restoreNoteName returns the name of the client.ArchiveReport in which the new cluster records the revision being
// restored. The name encodes whether that revision is the default or was chosen by the user.
func restoreNoteName(m *Manifest, isDefault bool) string {
	if isDefault {
		return client.RestoreNote + m.Cluster
	}
	return client.RestoreNote + "a chosen moment of " + m.Cluster
}

// storeRestoreNote stores the revision and the cutoff in the new cluster, for resumeRestore. Errors are ignored: without the
// note, the user only has to name the revision after an interruption.
func storeRestoreNote(ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions) {
	deleteRestoreNote(ctx, c, m) // an older note may have a higher revision, which a new one cannot lower
	_ = c.Admin().ReportArchive(ctx, client.ArchiveReport{
		Archive:  restoreNoteName(m, o.RevisionIsDefault),
		Revision: max(o.Revision, m.Revision),
		Drilled:  o.cutoff, // the only time in a report
	})
}

// deleteRestoreNote deletes the note. Errors are ignored, because a note does nothing in a cluster that is not being
// restored.
func deleteRestoreNote(ctx context.Context, c *client.Client, m *Manifest) {
	_ = c.Admin().UnregisterArchive(ctx, restoreNoteName(m, true /* isDefault */))
	_ = c.Admin().UnregisterArchive(ctx, restoreNoteName(m, false /* isDefault */))
}

// resumeRestore returns the base and options of an interrupted restore, as the cluster's note has them. It fails if that
// restore was for another revision, and a user has chosen one of the two revisions. Without a note it returns m and o
// unchanged.
func (a *Archive) resumeRestore(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions,
) (*Manifest, RestoreOptions, error) {
	note, err := findRestoreNote(ctx, c, m)
	if err != nil || note == nil {
		return m, o, err
	}

	o.cutoff = note.Drilled
	wanted := max(o.Revision, m.Revision)
	if note.Revision == wanted {
		return m, o, nil
	}

	o.Revision = note.Revision
	bothDefault := o.RevisionIsDefault && note.Archive == restoreNoteName(m, true /* isDefault */)
	if !bothDefault && !inSameMillisecond(o.Revision, wanted) { // users give times in milliseconds
		return m, o, fmt.Errorf("%w: an earlier attempt started restoring to %s: specify that restore point to resume, or start over with a new cluster",
			client.ErrRefused, formatMillis(o.Revision))
	}
	m, o.Segments, err = a.PlanRestore(ctx, m.Cluster, o.Revision)
	return m, o, err
}

// findRestoreNote returns the note of an unfinished restore, or nil.
func findRestoreNote(ctx context.Context, c *client.Client, m *Manifest) (*client.ArchiveReport, error) {
	notes, err := c.Admin().Archives(ctx)
	i := slices.IndexFunc(notes, func(n client.ArchiveReport) bool {
		return n.Archive == restoreNoteName(m, true /* isDefault */) || n.Archive == restoreNoteName(m, false /* isDefault */)
	})
	if i < 0 {
		return nil, err
	}
	return &notes[i], err
}
