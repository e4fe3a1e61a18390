package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// Segment is an object with all changes of a cluster after revision From, up to and including revision To.
type Segment struct {
	From, To uint64
	Name     string // contains the first sumDigits of the content's SHA-256
}

// sumDigits is the number of hex digits of an object's SHA-256 that appear in its name.
const sumDigits = 16

func segmentName(from, to uint64, data []byte) string {
	return fmt.Sprintf("%s-%s-%s%s", formatRevision(from), formatRevision(to), sha256Hex(data)[:sumDigits], objectSuffix)
}

// putSegment stores the current object of w as a segment.
func (a *Archive) putSegment(ctx context.Context, cluster string, from, to uint64, w *objectWriter) error {
	data, err := w.finish()
	if err == nil {
		err = a.store.Put(ctx, path.Join(cluster, segmentDir, segmentName(from, to, data)), data)
	}
	if err != nil {
		return fmt.Errorf("store changes: %w", err)
	}
	return nil
}

// Segments returns the segments of a cluster, sorted by From. Of several with the same From, the longest comes first.
func (a *Archive) Segments(ctx context.Context, cluster string) ([]Segment, error) {
	objects, err := a.store.List(ctx, path.Join(cluster, segmentDir))
	if err != nil {
		return nil, fmt.Errorf("list the changes: %w", err)
	}

	var segments []Segment
	for _, o := range objects {
		parts := strings.Split(strings.TrimSuffix(o.Name, objectSuffix), "-")
		if len(parts) != 3 || !strings.HasSuffix(o.Name, objectSuffix) {
			continue
		}
		from, fromErr := strconv.ParseUint(parts[0], 10, 64)
		to, toErr := strconv.ParseUint(parts[1], 10, 64)
		if fromErr == nil && toErr == nil && from < to {
			segments = append(segments, Segment{From: from, To: to, Name: o.Name})
		}
	}

	slices.SortFunc(segments, func(a, b Segment) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(b.To, a.To))
	})
	return segments, nil
}

// readSegment returns the content of a segment, and checks it against the checksum in the name.
func (a *Archive) readSegment(ctx context.Context, cluster string, s Segment) ([]byte, error) {
	name := path.Join(cluster, segmentDir, s.Name)
	data, err := a.getExisting(ctx, name)
	if err == nil && segmentName(s.From, s.To, data) != s.Name {
		err = &CorruptError{name, errChecksum}
	}
	return data, err
}

// ContiguousSegments returns the segments that continue from a revision without a gap, and the revision at which they end.
// segments must be in the order of Archive.Segments.
func ContiguousSegments(segments []Segment, from uint64) (run []Segment, end uint64) {
	end = from
	for _, s := range segments {
		switch {
		case s.To <= end: // another process has stored the same changes
		case s.From > end:
			return run, end
		default:
			run = append(run, s)
			end = s.To
		}
	}
	return run, end
}

// segmentsBetween returns the segments that lead from one revision to another. ok is false if there is a gap.
func segmentsBetween(segments []Segment, from, to uint64) (run []Segment, ok bool) {
	run, end := ContiguousSegments(segments, from)
	if to < from || end < to {
		return nil, false
	}
	if n := slices.IndexFunc(run, func(s Segment) bool { return s.From >= to }); n >= 0 {
		run = run[:n]
	}
	return run, true
}

// ErrGap means that the archive cannot restore the requested point in time.
var ErrGap = errors.New("no backup covers that point in time")

// PlanRestore returns what a restore of a revision needs: the newest base at or before it, and the segments between the
// two. If the archive does not cover the revision, the error is ErrGap, and names what can be restored instead.
//
// A revision is more precise than a millisecond, but users give times in milliseconds. So the time of a base, as a user
// writes it, is usually slightly before its revision. Therefore, if the archive does not cover the revision itself,
// PlanRestore accepts a base of the same millisecond.
func (a *Archive) PlanRestore(ctx context.Context, cluster string, rev uint64) (*Manifest, []Segment, error) {
	bases, corruptErr := a.BaseBackups(ctx, cluster)
	segments, err := a.Segments(ctx, cluster)
	if err != nil {
		return nil, nil, err
	}

	var sameMillisecond *Manifest
	for _, m := range slices.Backward(bases) {
		if m.Revision > rev {
			if inSameMillisecond(m.Revision, rev) {
				sameMillisecond = m
			}
			continue
		}
		run, ok := segmentsBetween(segments, m.Revision, rev)
		if !ok {
			break
		}
		return m, run, nil
	}

	if sameMillisecond != nil {
		return sameMillisecond, nil, nil
	}
	if corruptErr != nil && !slices.ContainsFunc(bases, func(m *Manifest) bool { return m.Revision <= rev }) {
		return nil, nil, corruptErr
	}
	return nil, nil, gapError(RestorableSpans(bases, segments), rev)
}

// PlanRestoreFrom returns the segments that lead from a given base to a revision. It is for callers that cannot use the
// base that PlanRestore would choose, for example because it is corrupt. The error is ErrGap if the segments do not
// reach the revision.
//
// Users give times in milliseconds. So if the base or the last segment ends in the same millisecond as the revision,
// PlanRestoreFrom returns that end as the revision to restore.
func (a *Archive) PlanRestoreFrom(ctx context.Context, m *Manifest, rev uint64) ([]Segment, uint64, error) {
	segments, err := a.Segments(ctx, m.Cluster)
	if err != nil {
		return nil, 0, err
	}

	if _, end := ContiguousSegments(segments, m.Revision); inSameMillisecond(end, rev) {
		rev = end
	} else if inSameMillisecond(m.Revision, rev) {
		rev = m.Revision
	}

	run, ok := segmentsBetween(segments, m.Revision, rev)
	if !ok {
		return nil, 0, gapError(RestorableSpans([]*Manifest{m}, segments), rev)
	}
	return run, rev, nil
}

// inSameMillisecond reports whether two revisions fall in the same millisecond.
func inSameMillisecond(a, b uint64) bool { return revision.Time(a).Equal(revision.Time(b)) }

func formatTime(rev uint64) string { return revision.Time(rev).UTC().Format(time.RFC3339) }

// formatMillis formats the time of a revision as precisely as the --as-of flag of kvctl needs it.
func formatMillis(rev uint64) string {
	return revision.Time(rev).UTC().Format("2006-01-02T15:04:05.000Z07:00")
}
