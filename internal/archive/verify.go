package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"path"
	"slices"

	"github.com/kvd-io/kvd/internal/archive/line"
)

// Keys returns the keys of a base in [start, end), in byte order. An empty end means no upper bound. It verifies the
// checksum of each object. If one is corrupt, it yields a *CorruptError and stops.
func (a *Archive) Keys(ctx context.Context, m *Manifest, start, end string) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		for _, f := range m.Files {
			startsAfterEnd := end != "" && string(f.FirstKey) >= end
			if string(f.LastKey) < start || startsAfterEnd {
				continue
			}
			data, err := a.readKeysObject(ctx, m, f)
			if err != nil {
				yield(nil, err)
				return
			}

			for kv, err := range readLines(data) {
				if err != nil {
					yield(nil, &CorruptError{basePath(m.Cluster, m.Revision, f.Name), err})
					return
				}
				if kv.Key < string(f.FirstKey) || kv.Key > string(f.LastKey) {
					err := fmt.Errorf("key %.60q is outside the range listed for %s", kv.Key, f.Name)
					yield(nil, &CorruptError{basePath(m.Cluster, m.Revision, manifestObject), err})
					return
				}
				afterEnd := end != "" && kv.Key >= end
				if kv.Key < start || afterEnd {
					continue
				}
				if !yield(kv, nil) {
					return
				}
			}
		}
	}
}

func (a *Archive) readKeysObject(ctx context.Context, m *Manifest, f File) ([]byte, error) {
	name := basePath(m.Cluster, m.Revision, f.Name)
	data, err := a.getExisting(ctx, name)
	if err == nil && sha256Hex(data) != f.SHA256 {
		err = &CorruptError{name, errChecksum}
	}
	return data, err
}

// VerifyBase reads a whole base. It compares each object with its checksum in the manifest, and all keys with the
// hashes that the cluster's replicas had. progress may be nil.
func (a *Archive) VerifyBase(ctx context.Context, m *Manifest, progress func(keys uint64)) error {
	name := basePath(m.Cluster, m.Revision, manifestObject)
	if _, err := a.Leases(ctx, m, nil /* segments */); err != nil {
		return err
	}
	if _, err := a.UsersAndRoles(ctx, m); err != nil {
		return err
	}

	hasher := newShardHasher(m.Owners)
	var keys uint64
	var last []byte
	for kv, err := range a.Keys(ctx, m, "" /* start */, "" /* end */) {
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return err
		}
		if keys > 0 && bytes.Compare([]byte(kv.Key), last) <= 0 {
			return &CorruptError{name, fmt.Errorf("keys are not in order: %.60q comes after %.60q", kv.Key, last)}
		}

		last = append(last[:0], kv.Key...)
		hasher.add(kv)
		keys++
		if progress != nil {
			progress(keys)
		}
	}

	if keys != m.KeyCount {
		return &CorruptError{name, fmt.Errorf("the base backup has %d keys, expected %d", keys, m.KeyCount)}
	}
	return compareShards(name, hasher.shardHashes(), m.Shards)
}

// VerifySegments reads all segments of a cluster. The error names each segment that is corrupt, or that follows a
// missing one. If all segments are intact, it also restores each base from the previous base and the segments in
// between, and compares the two.
func (a *Archive) VerifySegments(ctx context.Context, cluster string) error {
	segments, err := a.Segments(ctx, cluster)
	if err != nil {
		return err
	}
	bases, err := a.BaseBackups(ctx, cluster)
	if errors.Is(err, ErrStoreUnavailable) { // ignore corrupt manifests: callers also verify the bases
		return err
	}

	var corruptErr error
	spans := RestorableSpans(bases, segments)
	for _, s := range orphanedSegments(bases, segments) {
		missing := &MissingChangesError{NextSegment: path.Join(cluster, segmentDir, s.Name)}
		for _, span := range spans {
			if span.To < s.From {
				missing.RestorableTo = span.To
			}
		}
		corruptErr = errors.Join(corruptErr, missing)
	}
	for _, s := range segments {
		err := a.verifySegment(ctx, cluster, s)
		if err != nil && !errors.As(err, new(*CorruptError)) {
			return err
		}
		corruptErr = errors.Join(corruptErr, err)
	}
	if corruptErr != nil {
		return corruptErr
	}

	for i := 1; i < len(bases); i++ {
		if err := a.verifySegmentsBetween(ctx, bases[i-1], bases[i], segments); err != nil {
			return err
		}
	}
	return nil
}

// verifySegment checks the checksum of a segment and decodes all its lines.
func (a *Archive) verifySegment(ctx context.Context, cluster string, s Segment) error {
	data, err := a.readSegment(ctx, cluster, s)
	if err != nil {
		return err
	}
	for _, err := range readLines(data) {
		if err != nil {
			return &CorruptError{path.Join(cluster, segmentDir, s.Name), err}
		}
	}
	return nil
}

// verifySegmentsBetween applies the segments between two bases to the first one, and compares the result with the
// second one. The hashes in the second base come from the cluster's replicas, so this finds changes that were never
// stored. It does nothing if there is a gap between the bases.
func (a *Archive) verifySegmentsBetween(ctx context.Context, prev, next *Manifest, allSegments []Segment) error {
	segments, end := ContiguousSegments(allSegments, prev.Revision)
	if end < next.Revision {
		return nil
	}
	segments = slices.DeleteFunc(segments, func(s Segment) bool { return s.From >= next.Revision })

	hasher := newShardHasher(next.Owners)
	for kv, err := range a.KeysAt(ctx, prev, segments, next.Revision) {
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return err
		}
		hasher.add(kv)
	}

	name := basePath(next.Cluster, next.Revision, manifestObject)
	if err := compareShards(name, hasher.shardHashes(), next.Shards); err != nil {
		return fmt.Errorf("changes between %s and %s are missing: %w", formatTime(prev.Revision), formatTime(next.Revision), err)
	}
	return nil
}
