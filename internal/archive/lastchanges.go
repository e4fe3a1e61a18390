package archive

import (
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/internal/follow"
)

// If a cluster is rolled back to a disk snapshot, the archive has changes that the cluster has lost, and must not be continued
// as if nothing had happened. Revisions do not reveal this, because they follow the clock. So before it resumes, Follow checks
// that the cluster still has the last changes in the archive (follow.LastChanges). This file finds them.
//
// For example, if the last three segments contain "put a", "delete b" and nothing, lastChanges reads all three, newest first,
// and stops at the put. If no segment has a usable put, it falls back to the newest key of the base.

// maxSegmentsRead bounds how many segments lastChanges reads.
const maxSegmentsRead = 32

// lastChange returns the last change before the base. Manifests of earlier releases do not have it.
func (m *Manifest) lastChange() follow.LastChanges {
	if m.NewestRevision == 0 {
		return nil
	}
	return follow.LastChanges{{Key: string(m.NewestKey), Revision: m.NewestRevision}}
}

// lastChanges returns the last changes before end, which is the end of a segment or a base. It reads segments backwards
// until it finds a change other than a deletion, because deletions alone do not show whether the cluster was rolled back.
// It returns fewer changes, or none, if segments are corrupt.
func (a *Archive) lastChanges(
	ctx context.Context, cluster string, bases []*Manifest, allSegments []Segment, end uint64,
) (follow.LastChanges, error) {
	var segments []Segment
	var inBase follow.LastChanges
	for _, m := range slices.Backward(bases) {
		if run, to := ContiguousSegments(allSegments, m.Revision); to == end {
			segments = run
			inBase = m.lastChange()
			break
		}
	}

	var found follow.LastChanges
	changedLater := make(map[string]bool) // keys in the segments that were read
	for n, s := range slices.Backward(segments) {
		if len(segments)-n > maxSegmentsRead {
			return found, nil
		}
		data, err := a.readSegment(ctx, cluster, s)
		if errors.As(err, new(*CorruptError)) {
			return found, nil
		}
		if err != nil {
			return nil, err
		}

		var last follow.LastChanges
		keys := make(map[string]bool)
		for l, err := range readLines(data) {
			if err != nil {
				return found, nil // the changes of later segments are known
			}
			last.Add(follow.NewLastChange(l.Key, l.ModRevision, l.Deleted))
			keys[l.Key] = true
		}

		found = last.FollowedBy(found, changedLater)
		isPut := func(c follow.LastChange) bool { return c.Revision != 0 }
		if slices.ContainsFunc(found, isPut) {
			return found, nil
		}
		for key := range keys {
			changedLater[key] = true
		}
	}

	return inBase.FollowedBy(found, changedLater), nil
}
