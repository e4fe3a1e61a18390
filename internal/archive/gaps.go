package archive

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"path"
	"slices"
	"strings"
)

// RestorableSpan is a range of revisions that an archive can restore, including both ends. A base without segments is a
// span of one revision.
type RestorableSpan struct{ From, To uint64 }

func (s RestorableSpan) String() string {
	from, to := formatMillis(s.From), formatMillis(s.To)
	if from == to {
		return from
	}
	return from + " to " + to
}

// RestorableSpans returns the spans that bases and segments can restore, oldest first. Between two spans there is a gap.
func RestorableSpans(bases []*Manifest, segments []Segment) (spans []RestorableSpan) {
	for _, m := range bases { // sorted by revision
		_, end := ContiguousSegments(segments, m.Revision)
		if last := len(spans) - 1; last >= 0 && m.Revision <= spans[last].To {
			spans[last].To = max(spans[last].To, end)
			continue
		}
		spans = append(spans, RestorableSpan{m.Revision, end})
	}
	return spans
}

// gapError returns an ErrGap for a revision, with the spans just before and after it.
func gapError(spans []RestorableSpan, rev uint64) error {
	if len(spans) == 0 {
		return fmt.Errorf("%w: the archive has no backups", ErrGap)
	}

	compareStart := func(s RestorableSpan, rev uint64) int { return cmp.Compare(s.From, rev) }
	next, _ := slices.BinarySearchFunc(spans, rev, compareStart)
	var closest []string
	if next > 0 {
		closest = append(closest, spans[next-1].String())
	}
	if next < len(spans) {
		closest = append(closest, spans[next].String())
	}
	return fmt.Errorf("%w, %s: the closest restore point is %s", ErrGap, formatTime(rev), strings.Join(closest, ", or "))
}

// orphanedSegments returns the segments whose predecessor is missing.
func orphanedSegments(bases []*Manifest, segments []Segment) (orphans []Segment) {
	if len(bases) == 0 {
		return nil
	}
	covered := bases[0].Revision // earlier segments may have been pruned
	for _, s := range segments {
		startsAt := func(m *Manifest) bool { return m.Revision == s.From }
		if s.From > covered && !slices.ContainsFunc(bases, startsAt) {
			orphans = append(orphans, s)
		}
		covered = max(covered, s.To)
	}
	return orphans
}

// MissingChangesError means that an archive has lost a segment, so that the later ones cannot be restored.
type MissingChangesError struct {
	// RestorableTo is the last revision before the loss.
	RestorableTo uint64
	// NextSegment is the name of the object after the loss.
	NextSegment string
}

func (e *MissingChangesError) Error() string {
	return fmt.Sprintf("the changes between %s and the file %s are missing: to restore the state before them and lose all later changes, "+
		"pass --as-of %d", formatMillis(e.RestorableTo), e.NextSegment, e.RestorableTo)
}

// PlanLatestRestore returns the segments that lead from a base to the last change in the archive, and the revision at which they
// end. The error is a *MissingChangesError if they do not reach that change.
func (a *Archive) PlanLatestRestore(ctx context.Context, m *Manifest) ([]Segment, uint64, error) {
	segments, err := a.Segments(ctx, m.Cluster)
	if err != nil {
		return nil, 0, err
	}

	run, end := ContiguousSegments(segments, m.Revision)
	if orphans := orphanedSegments([]*Manifest{m}, segments); len(orphans) > 0 {
		return nil, 0, &MissingChangesError{RestorableTo: end, NextSegment: path.Join(m.Cluster, segmentDir, orphans[0].Name)}
	}
	return run, end, nil
}

// Gap is a range of revisions that cannot be restored. Both ends can be restored.
type Gap struct {
	AfterRevision, BeforeRevision uint64
	Cause                         string // a message for the operator
}

const (
	// causeFollowNotRunning is the cause of a gap if Follow has not recorded one, because it was not running.
	causeFollowNotRunning = "no continuous backup was running"
	// causeUnreadable is the cause of a gap whose record is corrupt. The error of VerifyRecords names the record.
	causeUnreadable = "cause unreadable"
)

// gapDir holds one record per gap that Follow has detected, with its cause.
const gapDir = "gaps"

type gapRecord struct {
	Cause string `json:"cause"`
}

// Gaps returns the gaps in a cluster's archive, oldest first.
func (a *Archive) Gaps(ctx context.Context, cluster string, bases []*Manifest, segments []Segment) ([]Gap, error) {
	spans := RestorableSpans(bases, segments)
	if len(spans) < 2 {
		return nil, nil
	}

	objects, err := a.store.List(ctx, path.Join(cluster, gapDir))
	if err != nil {
		return nil, fmt.Errorf("list the causes of gaps: %w", err)
	}

	gaps := make([]Gap, len(spans)-1)
	for i := range gaps {
		g := Gap{AfterRevision: spans[i].To, BeforeRevision: spans[i+1].From, Cause: causeFollowNotRunning}
		// The record may be for a revision before the gap, if another process has stored some more changes since.
		for _, o := range objects {
			rev, ok := recordRevision(o.Name)
			explainsGap := rev >= spans[i].From && rev < g.BeforeRevision
			if ok && explainsGap {
				g.Cause = a.gapCause(ctx, cluster, o.Name)
			}
		}
		gaps[i] = g
	}
	return gaps, nil
}

func (a *Archive) gapCause(ctx context.Context, cluster, object string) string {
	var record gapRecord
	data, err := a.readRecord(ctx, cluster, gapDir, object)
	if err != nil || json.Unmarshal(data, &record) != nil {
		return causeUnreadable
	}
	return record.Cause
}

// recordGap stores why the changes after a revision are missing.
func (a *Archive) recordGap(ctx context.Context, cluster string, after uint64, cause string) error {
	data, err := json.Marshal(gapRecord{cause})
	if err != nil {
		return err
	}
	return a.putRecord(ctx, cluster, gapDir, after, data)
}
