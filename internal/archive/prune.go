package archive

import (
	"cmp"
	"context"
	"errors"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/fsync"
	"github.com/kvd-io/kvd/proto/revision"
)

// Restoring a revision needs a base (a full backup) at or before it, and the segments of changes in between. So pruning stops
// at the last base before the retention window, not at the window itself. For example, with bases at revisions 100, 200 and
// 300 and a window that starts at 250, it deletes base 100 and the segments up to 200.
//
// Each recovery from quorum loss starts a new history with its own directory: "ID", then "ID-GENERATION" (see
// follow.HistoryID). Prune visits them from newest to oldest.

// Prune deletes the bases and segments that only cover points in time older than keep.
//
// Ages count from the last revision in the archive, or from now if that is earlier. Otherwise all bases would look old
// once the cluster is gone, or if the clock of this host is wrong.
//
// The newest readable base and all later segments are always kept. If no readable base is old enough to restore the start
// of the retention window, Prune deletes only temporary files, because an older base may be temporarily unreadable.
//
// Histories from before a recovery share the cluster's retention window. They are deleted once a later history covers the
// whole window.
func (a *Archive) Prune(ctx context.Context, cluster string, keep time.Duration) error {
	earlier, err := a.predecessors(ctx, cluster)
	if err != nil {
		return err
	}

	var windowStart uint64 // the oldest revision to keep
	covered := false       // a later history can restore windowStart
	for _, id := range append([]string{cluster}, earlier...) {
		bases, err := a.baseBackupsForWrite(ctx, id)
		if id != cluster && errors.As(err, new(*CorruptError)) {
			continue // it may be encrypted with a different key
		}
		if err != nil {
			return err
		}

		if err := a.pruneTempFiles(ctx, id); err != nil {
			return err
		}
		segments, err := a.Segments(ctx, id)
		if err != nil {
			return err
		}

		end := lastRevision(bases, segments)
		if windowStart == 0 {
			windowStart = min(end, revision.FromTime(time.Now()))
			windowStart -= min(windowStart, revision.FromDuration(keep))
		}
		keepFrom := a.baseRestoring(ctx, bases, windowStart)
		if covered && end <= windowStart {
			keepFrom = math.MaxUint64 // delete this whole history
		}
		covered = covered || keepFrom > 0
		if err := a.deleteBefore(ctx, id, segments, keepFrom); err != nil {
			return err
		}
	}
	return nil
}

// predecessors returns the history IDs that a cluster had before its recoveries, newest first.
func (a *Archive) predecessors(ctx context.Context, cluster string) ([]string, error) {
	clusterID, _, recovered := strings.Cut(cluster, "-")
	if !recovered {
		return nil, nil
	}

	// Generations are decimal numbers, so comparing the lengths first orders them numerically.
	newestFirst := func(a, b string) int { return cmp.Or(cmp.Compare(len(b), len(a)), cmp.Compare(b, a)) }
	ids, err := a.Clusters(ctx)
	ids = slices.DeleteFunc(ids, func(id string) bool {
		isPredecessor := strings.HasPrefix(id, clusterID) && newestFirst(id, cluster) > 0
		return !isPredecessor
	})
	slices.SortFunc(ids, newestFirst)
	return ids, err
}

func lastRevision(bases []*Manifest, segments []Segment) (last uint64) {
	for _, s := range segments {
		last = max(last, s.To)
	}
	for _, m := range bases {
		last = max(last, m.Revision)
	}
	return last
}

// baseRestoring returns the revision of the newest base up to start that has all its keys, or 0 if there is none.
func (a *Archive) baseRestoring(ctx context.Context, bases []*Manifest, start uint64) uint64 {
	for _, m := range slices.Backward(bases) {
		if m.Revision <= start && a.checkFiles(ctx, m) == nil {
			return m.Revision
		}
	}
	return 0
}

// deleteBefore deletes everything that precedes the base at a revision.
func (a *Archive) deleteBefore(ctx context.Context, cluster string, segments []Segment, base uint64) error {
	revisions, err := a.baseRevisions(ctx, cluster)
	if err != nil {
		return err
	}
	for _, rev := range revisions {
		if rev >= base {
			break
		}
		if err := a.deleteBase(ctx, cluster, rev); err != nil {
			return err
		}
	}

	for _, s := range segments {
		if s.To > base {
			continue
		}
		if err := a.store.Delete(ctx, path.Join(cluster, segmentDir, s.Name)); err != nil {
			return err
		}
	}

	for _, dir := range []string{gapDir, accessDir, leaseDir} { // the base has users and roles of its own
		if err := a.pruneRecords(ctx, path.Join(cluster, dir), base); err != nil {
			return err
		}
	}
	return nil
}

// pruneTempFiles deletes temporary files of processes that were killed.
func (a *Archive) pruneTempFiles(ctx context.Context, cluster string) error {
	revisions, err := a.baseRevisions(ctx, cluster)
	if err != nil {
		return err
	}
	dirs := []string{
		path.Join(cluster, segmentDir),
		path.Join(cluster, gapDir),
		path.Join(cluster, accessDir),
		path.Join(cluster, leaseDir),
	}
	for _, rev := range revisions {
		dirs = append(dirs, basePath(cluster, rev, ""))
	}

	for _, dir := range dirs {
		objects, err := a.store.List(ctx, dir)
		if err != nil {
			return err
		}
		for _, o := range objects {
			if !strings.HasPrefix(o.Name, fsync.TempPrefix) {
				continue
			}
			if err := a.store.Delete(ctx, path.Join(dir, o.Name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// deleteBase deletes a base, starting with its manifest, so that a partial deletion leaves an incomplete base rather than
// a corrupt one.
func (a *Archive) deleteBase(ctx context.Context, cluster string, rev uint64) error {
	if err := a.store.Delete(ctx, basePath(cluster, rev, manifestObject)); err != nil {
		return err
	}

	objects, err := a.store.List(ctx, basePath(cluster, rev, ""))
	if err != nil {
		return err
	}
	for _, o := range objects {
		if err := a.store.Delete(ctx, basePath(cluster, rev, o.Name)); err != nil {
			return err
		}
	}
	return nil
}
