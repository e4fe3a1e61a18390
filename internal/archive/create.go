package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/revision"
)

// A base is a full backup at one revision (see the package documentation for the layout). Create writes it in these steps:
//
//  1. Choose the revision, and hold the cluster's history so that it stays readable (Source.Begin).
//  2. Write the keys in byte order to numbered objects, and hash them per shard. Then store their granted leases.
//  3. Compare the hashes with those of the cluster's replicas.
//  4. Store the users and roles.
//  5. Write the manifest. Until then, the base is incomplete and cannot be restored.
//
// The keys at a revision never change, so an interrupted base needs no checkpoint. If 00000.zst and 00001.zst exist, the next
// call reads them back to rebuild the totals and hashes, and continues after their last key with 00002.zst.

// CreateOptions configure Create.
type CreateOptions struct {
	// Program is the name and version of the calling binary, for the manifest.
	Program string
	// SkipReplicaCheck skips the comparison with the cluster's replicas.
	SkipReplicaCheck bool
	// Progress is called after each key with the number of keys read and of bytes stored so far.
	Progress func(keys uint64, stored int64)
	// Report passes a message to the operator, for example while the store is unavailable.
	Report func(message string)

	calledByFollow bool   // the caller is Follow, which stores the changes after the base
	resumeAfter    uint64 // do not resume bases at this revision or before
}

// Create writes a base with all keys of the cluster as of one revision, and compares it with the cluster's replicas.
//
// If an earlier call did not finish its base, Create resumes the base, and adds a segment with the changes since its
// revision. The archive then has everything that was written before this call. If the cluster no longer has the history
// that this needs, Create begins a new base.
//
// While the store is unavailable, Create waits, for as long as the cluster keeps the history. If it fails, the cluster keeps
// the history for some more minutes, so that the next call can resume the base.
func (a *Archive) Create(ctx context.Context, source Source, opts CreateOptions) (_ *Manifest, err error) {
	defer func() {
		if err != nil {
			source.Abandon()
		} else {
			_ = source.Close() // if this fails, the hold expires by itself
		}
	}()

	now, err := source.Begin(ctx)
	if err != nil {
		return nil, err
	}

	store := &retryingStore{Store: a.store, report: opts.Report}
	if cluster, ok := source.(interface{ HistoryLost() <-chan struct{} }); ok {
		store.historyLost = cluster.HistoryLost()
	}
	a = &Archive{store: store, maxTextBytes: a.maxTextBytes}

	cluster, owners, err := source.HistoryIDAndOwners(ctx)
	if err != nil {
		return nil, err
	}
	if _, err := a.baseBackupsForWrite(ctx, cluster); err != nil {
		return nil, err
	}

	// Resume an incomplete base, if possible.
	bases, err := a.baseRevisions(ctx, cluster)
	if err != nil {
		return nil, err
	}
	for _, rev := range slices.Backward(bases) {
		if rev <= opts.resumeAfter {
			break
		}
		_, err := a.store.Get(ctx, basePath(cluster, rev, manifestObject))
		if !errors.Is(err, fs.ErrNotExist) {
			break // a complete base supersedes all incomplete ones before it
		}

		m, err := a.resumeBase(ctx, source, cluster, owners, rev, opts)
		if err == nil && !opts.calledByFollow {
			return m, a.storeChangesSince(ctx, source, m, now)
		}
		if errors.Is(err, client.ErrCompacted) {
			break // the cluster does not have the history for older bases either
		}
		if errors.As(err, new(*CorruptError)) {
			continue // try an older base
		}
		return m, err
	}

	m, err := a.writeBase(ctx, source, cluster, owners, now, opts)
	if errors.Is(err, client.ErrCompacted) {
		// No later call can resume this base. But another process may have completed it.
		_, manifestErr := a.store.Get(ctx, basePath(cluster, now, manifestObject))
		if errors.Is(manifestErr, fs.ErrNotExist) {
			_ = a.deleteBase(ctx, cluster, now) // best effort: the store may deny deletions
		}
	}
	return m, err
}

// resumeBase extends the history hold back to the revision of an incomplete base, and finishes the base.
func (a *Archive) resumeBase(
	ctx context.Context, source Source, cluster string, owners []uint32, rev uint64, opts CreateOptions,
) (*Manifest, error) {
	if err := source.KeepHistoryFrom(ctx, rev); err != nil {
		return nil, err
	}
	return a.writeBase(ctx, source, cluster, owners, rev, opts)
}

// storeChangesSince stores the changes after a base, at least up to a revision.
func (a *Archive) storeChangesSince(ctx context.Context, s Source, m *Manifest, upTo uint64) error {
	w, err := newObjectWriter(a.maxTextBytes)
	if err != nil {
		return err
	}

	from := m.Revision
	storeIfDue := func(part client.Update) error {
		segmentDue := part.Revision >= upTo || w.full()
		if !segmentDue || part.Revision <= from {
			return nil
		}
		if err := a.putSegment(ctx, m.Cluster, from, part.Revision, w); err != nil {
			return err
		}
		from = part.Revision
		return nil
	}

	for update, err := range s.Changes(ctx, from, upTo) {
		if err != nil {
			return fmt.Errorf("back up the changes since %s: %w", formatTime(from), err)
		}
		if err := w.addUpdate(update, storeIfDue); err != nil {
			return err
		}
		if from >= upTo {
			return nil
		}
	}
	return ctx.Err()
}

// baseWriter writes the objects of a base, and fills its manifest.
type baseWriter struct {
	archive  *Archive
	manifest *Manifest
	hasher   *shardHasher
	object   *objectWriter
	file     File // describes the keys in object
	progress func(keys uint64, stored int64)

	keyByLease map[uint64]string // one key of each granted lease
}

// writeBase writes a base at a revision. Objects that an earlier call has written already are kept.
func (a *Archive) writeBase(
	ctx context.Context, source Source, cluster string, owners []uint32, rev uint64, opts CreateOptions,
) (*Manifest, error) {
	object, err := newObjectWriter(a.maxTextBytes)
	if err != nil {
		return nil, err
	}
	manifest := &Manifest{
		Format:            firstFormat,
		Cluster:           cluster,
		Revision:          rev,
		Time:              revision.Time(rev).UTC(),
		Program:           opts.Program,
		Owners:            owners,
		ClusterClockAhead: max(time.Until(revision.Time(rev)), 0),
	}
	writer := &baseWriter{
		archive:    a,
		manifest:   manifest,
		hasher:     newShardHasher(owners),
		object:     object,
		progress:   opts.Progress,
		keyByLease: make(map[uint64]string),
	}

	start, err := writer.resume(ctx)
	if err != nil {
		return nil, err
	}
	for kv, err := range source.Keys(ctx, start, rev) {
		if err != nil {
			return nil, err
		}
		if err := writer.add(ctx, kv); err != nil {
			return nil, err
		}
	}
	if err := writer.putObject(ctx); err != nil {
		return nil, err
	}
	if err := writer.storeLeases(ctx, source); err != nil {
		return nil, err
	}

	manifest.Shards = writer.hasher.shardHashes()
	if !opts.SkipReplicaCheck {
		if err := writer.compareWithReplicas(ctx, source); err != nil {
			return nil, fmt.Errorf("compare the backup with the replicas: %w", err)
		}
	}

	access, err := source.UsersAndRoles(ctx)
	if err != nil {
		return nil, fmt.Errorf("back up users and roles: %w", err)
	}
	manifest.AccessSHA256 = sha256Hex(access)
	if err := a.store.Put(ctx, basePath(cluster, rev, accessObject), access); err != nil {
		return nil, err
	}

	// Another process may have worked on this base, and deleted it: see Create.
	if err := a.checkFiles(ctx, manifest, accessObject); err != nil {
		return nil, err
	}

	// Writing the manifest commits the base.
	data, err := encodeManifest(manifest)
	if err != nil {
		return manifest, err
	}
	return manifest, a.store.Put(ctx, basePath(cluster, rev, manifestObject), data)
}

// resume reads the objects that an earlier call has written, and returns the first key that they do not cover. It stops at
// the first corrupt object, which is then rewritten along with all that follow.
func (w *baseWriter) resume(ctx context.Context) (start string, err error) {
	objects, err := w.archive.store.List(ctx, basePath(w.manifest.Cluster, w.manifest.Revision, ""))
	if err != nil {
		return "", err
	}

	for {
		name, found := w.findNext(objects)
		if !found {
			return start, nil
		}
		path := basePath(w.manifest.Cluster, w.manifest.Revision, name)
		data, err := w.archive.store.Get(ctx, path)
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return start, nil
		case errors.As(err, new(KeyError)):
			return "", &CorruptError{path, err}
		case err != nil:
			return "", err
		case bytes.HasPrefix(data, encryptedHeader):
			return "", errEncrypted
		}

		for _, err := range readLines(data) { // check all lines before the first one is counted
			if err != nil {
				return start, nil // the corrupt object will be rewritten
			}
		}

		for kv, err := range readLines(data) {
			if err != nil {
				return "", err
			}
			w.addToTotals(kv)
		}
		start = string(w.file.LastKey) + "\x00"
		w.addToManifest(name, data)
	}
}

// add writes the next key.
func (w *baseWriter) add(ctx context.Context, kv *line.KeyVersion) error {
	w.addToTotals(kv)
	if err := w.object.add(kv); err != nil {
		return err
	}
	if w.object.full() {
		return w.putObject(ctx)
	}
	return nil
}

// addToTotals adds a key to the totals and hashes.
func (w *baseWriter) addToTotals(kv *line.KeyVersion) {
	if w.file.KeyCount == 0 {
		w.file.FirstKey = []byte(kv.Key)
	}
	w.file.LastKey = append(w.file.LastKey[:0], kv.Key...)
	w.file.KeyCount++

	m := w.manifest
	m.KeyCount++
	m.Bytes += uint64(len(kv.Key) + len(kv.Value))
	if kv.Lease != 0 {
		m.LeasedKeys++
	}
	if kv.Expiry != nil {
		m.Format = expiryFormat
	} else if kv.Lease != 0 {
		w.keyByLease[kv.Lease] = kv.Key
	}
	if kv.ModRevision > m.NewestRevision {
		m.NewestKey = append(m.NewestKey[:0], kv.Key...)
		m.NewestRevision = kv.ModRevision
	}

	w.hasher.add(kv)
	if w.progress != nil {
		w.progress(m.KeyCount, m.StoredBytes)
	}
}

// putObject stores the current object, and adds it to the manifest. It does nothing if the object is empty.
func (w *baseWriter) putObject(ctx context.Context) error {
	if w.file.KeyCount == 0 {
		return nil
	}
	data, err := w.object.finish()
	if err != nil {
		return err
	}

	name := w.nextName(data)
	if err := w.archive.store.Put(ctx, basePath(w.manifest.Cluster, w.manifest.Revision, name), data); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	w.addToManifest(name, data)
	return nil
}

// nextName returns the name of the next object, whose keys are already in the totals.
//
// Several processes may write one base. Without TTLs they write the same bytes, and the object's number is its name. But
// each computes slightly different times of expiry, and may therefore end an object at another key. So from the first TTL on,
// the name is NUMBER-PREVIOUS-SUM.zst, with the checksums of the previous object and of this one.
func (w *baseWriter) nextName(data []byte) string {
	if w.manifest.Format < expiryFormat {
		return keysObject(len(w.manifest.Files))
	}
	return w.nextNamePrefix() + sha256Hex(data)[:sumDigits] + objectSuffix
}

func (w *baseWriter) nextNamePrefix() string {
	files := w.manifest.Files
	previous := strings.Repeat("0", sumDigits)
	if len(files) > 0 {
		previous = files[len(files)-1].SHA256[:sumDigits]
	}
	return fmt.Sprintf("%05d-%s-", len(files), previous)
}

// findNext returns the name of a stored object that continues the base.
func (w *baseWriter) findNext(objects []Object) (name string, found bool) {
	prefix := w.nextNamePrefix()
	numbered := keysObject(len(w.manifest.Files))
	for _, o := range objects {
		if strings.HasPrefix(o.Name, prefix) || (o.Name == numbered && w.manifest.Format < expiryFormat) {
			return o.Name, true
		}
	}
	return "", false
}

// addToManifest adds a stored object to the manifest.
func (w *baseWriter) addToManifest(name string, data []byte) {
	w.file.Name = name
	w.file.Bytes = int64(len(data))
	w.file.SHA256 = sha256Hex(data)
	w.manifest.StoredBytes += w.file.Bytes
	w.manifest.Files = append(w.manifest.Files, w.file)
	w.file = File{}
}

const (
	// compareTries is the number of consecutive mismatches that fail the comparison. A single mismatch may be caused by a slot
	// move in progress.
	compareTries = 3
	comparePause = 2 * time.Second
)

// compareWithReplicas checks that the base matches the cluster's replicas by comparing one hash per shard. If slots have
// moved since the base was started, it recomputes the base's hashes for the current owners.
func (w *baseWriter) compareWithReplicas(ctx context.Context, s Source) error {
	m := w.manifest
	for attempt := 1; ; attempt++ {
		replicas, err := s.Hashes(ctx, m.Revision, m.Owners)
		if err == nil {
			err = compareShards(basePath(m.Cluster, m.Revision, manifestObject), m.Shards, replicas)
		}
		if err == nil || ctx.Err() != nil || errors.Is(err, client.ErrCompacted) {
			return err
		}

		_, owners, layoutErr := s.HistoryIDAndOwners(ctx)
		switch {
		case layoutErr != nil:
			return errors.Join(err, layoutErr)
		case !slices.Equal(owners, m.Owners):
			if err := w.rehashFor(ctx, owners); err != nil {
				return err
			}
			attempt = 0 // mismatches under the old layout do not count
		case attempt == compareTries:
			return err
		}

		if notify.Pause(ctx, comparePause) != nil {
			return err
		}
	}
}

// rehashFor reads the stored keys back, and updates the manifest's per-shard hashes for another assignment of slots to shards.
func (w *baseWriter) rehashFor(ctx context.Context, owners []uint32) error {
	hasher := newShardHasher(owners)
	for kv, err := range w.archive.Keys(ctx, w.manifest, "" /* start */, "" /* end */) {
		if err != nil {
			return err
		}
		hasher.add(kv)
	}

	w.manifest.Owners = owners
	w.manifest.Shards = hasher.shardHashes()
	return nil
}
