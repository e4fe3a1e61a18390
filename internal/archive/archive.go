// Package archive stores cluster backups in a directory or in an object store bucket.
//
// A base contains all keys of a cluster at one revision. A segment contains all changes between two revisions. A base and
// the segments after it restore the keys at any revision up to the end of the last segment. Both are compressed JSON lines
// (package line), so zstdcat and jq can read them:
//
//	CLUSTER/base/REVISION/00000.zst ...    keys in byte order; see baseWriter.nextName for longer names
//	CLUSTER/base/REVISION/access.json      users, roles and hashes of tokens
//	CLUSTER/base/REVISION/manifest.json    written last: a base without it is incomplete
//	CLUSTER/changes/FROM-TO-SUM.zst        a segment: all changes after FROM, up to and including TO
//	CLUSTER/access/REVISION-SUM.json       users and roles that changed between two bases
//	CLUSTER/leases/REVISION-SUM.json       when the granted leases of a base or a segment expire
//	CLUSTER/gaps/REVISION-SUM.json         why the changes after REVISION are missing
//
// CLUSTER is the cluster's follow.HistoryID. A restored cluster has another id, so its history does not mix with the
// old one.
//
// Objects never change once they are written, so several processes can write to an archive without locks.
//
// [Archive.Create] writes a base, [Archive.Follow] keeps an archive up to date, and [Archive.Restore] fills a new cluster.
package archive

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"time"
)

// Archive is an archive in a Store. Its methods are safe for concurrent use.
type Archive struct {
	store        Store
	maxTextBytes int64 // uncompressed size of an object, see defaultMaxTextBytes
}

// New returns the archive in a store, which may be empty.
func New(s Store) *Archive { return &Archive{store: s, maxTextBytes: defaultMaxTextBytes} }

const (
	baseDir        = "base"
	segmentDir     = "changes"
	manifestObject = "manifest.json"
	accessObject   = "access.json"
	objectSuffix   = ".zst"
)

// formatRevision pads a revision to 16 digits, so that names sort by revision.
func formatRevision(revision uint64) string { return fmt.Sprintf("%016d", revision) }

// basePath returns the path of an object in a base, or of the base's directory if object is empty.
func basePath(cluster string, revision uint64, object string) string {
	return path.Join(cluster, baseDir, formatRevision(revision), object)
}

// keysObject returns the name of the nth object with keys in a base.
func keysObject(n int) string { return fmt.Sprintf("%05d%s", n, objectSuffix) }

func sha256Hex(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:])
}

// CorruptError reports a corrupt or missing object.
type CorruptError struct {
	Name string
	Err  error
}

func (e *CorruptError) Error() string { return e.Name + ": " + e.Err.Error() }
func (e *CorruptError) Unwrap() error { return e.Err }

var errChecksum = errors.New("corrupt: checksum mismatch")

const (
	// While the store is unavailable, a read makes up to readTries attempts, readPause apart.
	readTries = 5
	readPause = time.Second
)

// get returns an object. It retries while the store is unavailable.
func (a *Archive) get(ctx context.Context, name string) ([]byte, error) {
	data, err := a.store.Get(ctx, name)
	for attempt := 1; attempt < readTries; attempt++ {
		if !errors.Is(err, ErrStoreUnavailable) || ctx.Err() != nil {
			break
		}
		time.Sleep(readPause)
		data, err = a.store.Get(ctx, name)
	}
	return data, err
}

// getExisting returns an object that should exist. A missing one is a CorruptError.
func (a *Archive) getExisting(ctx context.Context, name string) ([]byte, error) {
	data, err := a.get(ctx, name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, &CorruptError{name, errors.New("missing")}
	}
	if errors.As(err, new(KeyError)) {
		return nil, &CorruptError{name, err}
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return data, nil
}

// historyID matches a follow.HistoryID: the cluster ID, followed by a generation if the cluster was recovered from quorum
// loss.
var historyID = regexp.MustCompile(`^[0-9a-f]{32}(-[0-9]+)?$`)

// Clusters returns the history IDs of all clusters in the archive. It ignores other directories, such as lost+found.
func (a *Archive) Clusters(ctx context.Context) ([]string, error) {
	objects, err := a.store.List(ctx, "")
	if err != nil {
		return nil, fmt.Errorf("list the archive: %w", err)
	}

	var ids []string
	for _, o := range objects {
		if o.IsFolder && historyID.MatchString(o.Name) {
			ids = append(ids, o.Name)
		}
	}
	return ids, nil
}

// BaseBackups returns the manifests of a cluster's complete bases, oldest first. If some manifests are corrupt, it returns
// the others together with an error that names the corrupt ones.
func (a *Archive) BaseBackups(ctx context.Context, cluster string) ([]*Manifest, error) {
	revisions, err := a.baseRevisions(ctx, cluster)
	if err != nil {
		return nil, err
	}

	var manifests []*Manifest
	var corruptErr error
	for _, revision := range revisions {
		m, err := a.readManifest(ctx, cluster, revision)
		switch {
		case errors.Is(err, fs.ErrNotExist): // the base is incomplete
		case errors.Is(err, ErrStoreUnavailable):
			return nil, err
		case err != nil:
			corruptErr = errors.Join(corruptErr, err)
		default:
			manifests = append(manifests, m)
		}
	}
	return manifests, corruptErr
}

// readManifest returns the manifest of a base. The error is fs.ErrNotExist if the base is incomplete.
func (a *Archive) readManifest(ctx context.Context, cluster string, revision uint64) (m *Manifest, err error) {
	name := basePath(cluster, revision, manifestObject)
	data, err := a.get(ctx, name)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, ErrStoreUnavailable) {
		return nil, err
	}
	if err != nil {
		return nil, &CorruptError{name, err}
	}

	m, err = parseManifest(data)
	if err != nil {
		return nil, &CorruptError{name, err}
	}
	return m, nil
}

// baseBackupsForWrite is BaseBackups for callers that then write to the archive. It ignores corrupt manifests, so that one
// of them does not stop all backups. It fails if no manifest can be read, because the key may be wrong. It also fails if
// there is no key and some manifests are encrypted, because the caller would write plaintext alongside them.
func (a *Archive) baseBackupsForWrite(ctx context.Context, cluster string) ([]*Manifest, error) {
	manifests, err := a.BaseBackups(ctx, cluster)
	if err != nil {
		onlyCorrupt := !errors.Is(err, errEncrypted) && errors.As(err, new(*CorruptError))
		if len(manifests) == 0 || !onlyCorrupt {
			return nil, err
		}
	}
	if len(manifests) > 0 {
		return manifests, nil
	}

	// A restored or recovered cluster has a new ID, and continues in the archive of its predecessor.
	others, err := a.Clusters(ctx)
	for _, other := range others {
		if _, err := a.BaseBackups(ctx, other); errors.Is(err, errEncrypted) || errors.Is(err, ErrStoreUnavailable) {
			return nil, err
		}
	}
	return nil, err
}

// baseRevisions returns the revisions of all bases in ascending order, including incomplete ones.
func (a *Archive) baseRevisions(ctx context.Context, cluster string) ([]uint64, error) {
	dirs, err := a.store.List(ctx, path.Join(cluster, baseDir))
	if err != nil {
		return nil, fmt.Errorf("list base backups: %w", err)
	}

	var revisions []uint64
	for _, dir := range dirs {
		if revision, err := strconv.ParseUint(dir.Name, 10, 64); err == nil && dir.IsFolder {
			revisions = append(revisions, revision)
		}
	}
	slices.SortFunc(revisions, cmp.Compare)
	return revisions, nil
}
