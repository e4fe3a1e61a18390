package archive

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// TestCorruptRecords: VerifyRecords names each corrupt record, and Gaps still returns a gap whose record is corrupt.
func TestCorruptRecords(t *testing.T) {
	a, dir := newTestArchive(t)
	f := newFakeCluster(10)
	second := revision.FromDuration(time.Second)
	var bases []*Manifest
	for range 2 {
		m, err := a.Create(t.Context(), f, CreateOptions{})
		if err != nil {
			t.Fatal(err)
		}
		bases = append(bases, m)
		f.currentRevision += 5 * second
	}

	rev := bases[0].Revision + second
	if err := errors.Join(a.putRecord(t.Context(), "c1", accessDir, rev, []byte("{}")), a.recordGap(t.Context(), "c1", rev, "the bucket was away")); err != nil {
		t.Fatal(err)
	}

	cause := func() string {
		t.Helper()
		gaps, err := a.Gaps(t.Context(), "c1", bases, nil)
		if err != nil || len(gaps) != 1 {
			t.Fatalf("%v, %v", gaps, err)
		}
		return gaps[0].Cause
	}
	if err := a.VerifyRecords(t.Context(), "c1"); err != nil || cause() != "the bucket was away" {
		t.Fatalf("%v; the cause is %q", err, cause())
	}

	for _, subdir := range []string{accessDir, gapDir} {
		files, err := filepath.Glob(filepath.Join(dir, "c1", subdir, "*"))
		if err != nil || len(files) != 1 || os.WriteFile(files[0], []byte("{"), 0o600) != nil {
			t.Fatalf("%q, %v", files, err)
		}
		if err := a.VerifyRecords(t.Context(), "c1"); err == nil || !strings.Contains(err.Error(), filepath.Base(files[0])) {
			t.Errorf("%s is corrupt: %v", files[0], err)
		}
	}
	if cause() != causeUnreadable {
		t.Errorf("the cause is %q", cause())
	}
}

// TestGaps: Gaps returns each gap with its cause. For a restore point within a gap, the error names the closest times that
// can be restored.
func TestGaps(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(10)
	minute := revision.FromDuration(time.Minute)
	start := revision.FromTime(time.Date(2025, 12, 20, 14, 0, 0, 0, time.UTC)) + 5
	base := func(minutes uint64) *Manifest {
		t.Helper()
		f.currentRevision = start + minutes*minute
		m, err := a.Create(t.Context(), f, CreateOptions{})
		if err != nil {
			t.Fatal(err)
		}
		return m
	}

	bases := []*Manifest{base(0), base(10), base(30), base(50)}
	a.storeSegment(t, start, start+15*minute, nil) // beyond the second base
	a.storeSegment(t, start+30*minute, start+40*minute, nil)
	if err := a.recordGap(t.Context(), "c1", start+15*minute, "the bucket was away"); err != nil {
		t.Fatal(err)
	}

	segments, err := a.Segments(t.Context(), "c1")
	if err != nil {
		t.Fatal(err)
	}
	gaps, err := a.Gaps(t.Context(), "c1", bases, segments)
	want := []Gap{{start + 15*minute, start + 30*minute, "the bucket was away"}, {start + 40*minute, start + 50*minute, causeFollowNotRunning}}
	if err != nil || len(gaps) != 2 || gaps[0] != want[0] || gaps[1] != want[1] {
		t.Errorf("%v, %v, want %v", gaps, err, want)
	}

	_, _, err = a.PlanRestore(t.Context(), "c1", start+20*minute)
	for _, text := range []string{"14:20:00Z", "2025-12-20T14:00:00.000Z to 2025-12-20T14:15:00.000Z", "2025-12-20T14:30:00.000Z to 2025-12-20T14:40:00.000Z"} {
		if !errors.Is(err, ErrGap) || !strings.Contains(err.Error(), text) {
			t.Errorf("%v, want %q in it", err, text)
		}
	}
	// Users give the time of a base in milliseconds, which is slightly before the base's revision.
	if m, _, err := a.PlanRestore(t.Context(), "c1", revision.FromTime(bases[3].Time)); err != nil || m.Revision != bases[3].Revision {
		t.Errorf("%v, %v", m, err)
	}

	if err := a.Prune(t.Context(), "c1", 5*time.Minute); err != nil {
		t.Fatal(err)
	}
	if left, err := a.store.List(t.Context(), "c1/"+gapDir); err != nil || len(left) != 0 {
		t.Errorf("after pruning: %v, %v", left, err)
	}
}
