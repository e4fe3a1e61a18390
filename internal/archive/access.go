package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// accessDir holds a record of the users and roles for each change between two bases.
const accessDir = "access"

// UsersAndRoles returns the users and roles of a base, for client.RestoreAccess.
func (a *Archive) UsersAndRoles(ctx context.Context, m *Manifest) ([]byte, error) {
	name := basePath(m.Cluster, m.Revision, accessObject)
	data, err := a.getExisting(ctx, name)
	if err != nil {
		return nil, err
	}
	if sha256Hex(data) != m.AccessSHA256 {
		return data, &CorruptError{name, errChecksum}
	}
	return data, nil
}

// UsersAndRolesAt returns the users and roles as of a revision, or the newest ones with 0, for client.RestoreAccess. since is
// the revision at which they were stored. The error is ErrGap if the archive has none that are old enough.
//
// Users that have been deleted after the revision are included, but their certificates remain invalid.
func (a *Archive) UsersAndRolesAt(ctx context.Context, cluster string, rev uint64) (data []byte, since uint64, err error) {
	data, since, err = a.storedAccessAt(ctx, cluster, rev)
	if err != nil || rev == 0 {
		return data, since, err
	}

	newest, err := a.newestAccess(ctx, cluster)
	if err != nil {
		return nil, since, err
	}
	data, err = withLaterDeletions(data, newest)
	return data, since, err
}

// withLaterDeletions makes the users in data reject the certificates of those that a later version has deleted.
func withLaterDeletions(data []byte, later *kvdpb.AccessRecords) ([]byte, error) {
	deleted := later.GetState().GetDeleted()
	records, err := decodeAccess(data)
	if err != nil || records.GetState().GetDeleted().Covers(deleted) {
		return data, err
	}

	remains := make(map[uint64]bool)
	for _, user := range later.GetUsers() {
		remains[user.GetId()] = true
	}
	for _, user := range records.Users {
		if !remains[user.GetId()] {
			user.CertificatesSinceMs = max(user.CertificatesSinceMs, deleted.SinceMs("user:"+user.Name))
		}
	}
	records.State = cmp.Or(records.State, new(kvdpb.AccessState))
	records.State.Deleted = deleted // a cluster never forgets a deletion
	return protojson.Marshal(records)
}

// storedAccessAt is UsersAndRolesAt without the later deletions.
func (a *Archive) storedAccessAt(ctx context.Context, cluster string, rev uint64) (data []byte, since uint64, err error) {
	bases, err := a.baseRevisions(ctx, cluster)
	if err != nil {
		return nil, 0, err
	}
	records, err := a.store.List(ctx, path.Join(cluster, accessDir))
	if err != nil {
		return nil, 0, fmt.Errorf("list users and roles: %w", err)
	}

	type version struct {
		since  uint64
		record string // empty if the version is stored in a base
	}
	var versions []version
	for _, revision := range bases {
		versions = append(versions, version{since: revision})
	}
	for _, o := range records {
		if revision, ok := recordRevision(o.Name); ok {
			versions = append(versions, version{revision, o.Name})
		}
	}
	slices.SortStableFunc(versions, func(a, b version) int { return cmp.Compare(a.since, b.since) })

	for _, v := range slices.Backward(versions) {
		// Users give times in milliseconds, so the revision for a time may be slightly before the version that the user
		// means.
		tooNew := rev != 0 && v.since > rev
		if tooNew && !inSameMillisecond(v.since, rev) {
			continue
		}

		if v.record != "" {
			data, err := a.readRecord(ctx, cluster, accessDir, v.record)
			return data, v.since, err
		}

		m, err := a.readManifest(ctx, cluster, v.since)
		if errors.Is(err, fs.ErrNotExist) {
			continue // the base is incomplete
		}
		if err != nil {
			return nil, v.since, err
		}
		data, err = a.UsersAndRoles(ctx, m)
		return data, v.since, err
	}

	return nil, 0, fmt.Errorf("%w: the archive has no users and roles for that time", ErrGap)
}

const (
	// usersAndRolesInterval is how often Follow checks whether users and roles have changed.
	usersAndRolesInterval = 30 * time.Second
	// usersAndRolesTimeout bounds the check, because no changes are stored meanwhile.
	usersAndRolesTimeout = 10 * time.Second
)

// usersAndRolesState is what a follower knows about the users and roles in the archive.
type usersAndRolesState struct {
	stored          []byte // nil until read from the archive
	lastCheck       time.Time
	lastCheckFailed bool
}

// updateUsersAndRoles stores users and roles if they have changed. It checks this once per usersAndRolesInterval.
func (f *archiveSink) updateUsersAndRoles(ctx context.Context) {
	if time.Since(f.usersAndRoles.lastCheck) < usersAndRolesInterval {
		return
	}
	f.usersAndRoles.lastCheck = time.Now()

	ctx, cancel := context.WithTimeout(ctx, usersAndRolesTimeout)
	defer cancel()
	err := f.storeUsersAndRoles(ctx)

	// If the cluster is unavailable, the watch for changes fails, too, and reports that.
	unavailable := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, client.ErrUnavailable)
	failed := err != nil && !unavailable
	if failed && !f.usersAndRoles.lastCheckFailed {
		f.opts.reportf("store users and roles: %v; retrying", err)
	}
	f.usersAndRoles.lastCheckFailed = failed
}

func (f *archiveSink) storeUsersAndRoles(ctx context.Context) error {
	if f.usersAndRoles.stored == nil {
		newest, _, err := f.archive.UsersAndRolesAt(ctx, f.clusterID, 0)
		noUsableVersion := errors.Is(err, ErrGap) || errors.As(err, new(*CorruptError))
		if err != nil && !noUsableVersion {
			return err
		}
		f.usersAndRoles.stored = newest
	}

	// Compare first, because the current revision costs a log entry on each shard.
	current, err := f.client.Admin().BackupAccess(ctx)
	if err != nil || bytes.Equal(current, f.usersAndRoles.stored) {
		return err
	}

	// Store them under the current revision. f.storedUpTo may be older than the newest base, whose users and roles would then
	// count as newer than these. They are read again so that they are at least as new as that revision.
	rev, err := f.client.Internal().CurrentRevision(ctx)
	if err != nil {
		return err
	}
	current, err = f.client.Admin().BackupAccess(ctx)
	if err != nil {
		return err
	}

	if err := f.archive.putRecord(ctx, f.clusterID, accessDir, rev, current); err != nil {
		return err
	}
	f.usersAndRoles.stored = current
	return nil
}
