package archive

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/fsync"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// storeSegment stores changes in a segment, as Follow does.
func (a *Archive) storeSegment(t *testing.T, from, to uint64, lines []*line.KeyVersion) {
	t.Helper()
	p, err := newObjectWriter(a.maxTextBytes)
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range lines {
		if err := p.add(l); err != nil {
			t.Fatal(err)
		}
	}
	data, err := p.finish()
	if err != nil || a.store.Put(t.Context(), path.Join("c1", segmentDir, segmentName(from, to, data)), data) != nil {
		t.Fatal(err)
	}
}

// TestAnyPointInTime: KeysAt returns the keys as they were at any revision, even if two processes have stored overlapping
// segments.
func TestAnyPointInTime(t *testing.T) {
	rng := seeded.Rand(t)
	a, _ := newTestArchive(t)
	f := newFakeCluster(300)
	base, err := a.Create(t.Context(), f, CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	state := map[string]string{}
	for _, l := range f.keys {
		state[l.Key] = string(l.Value)
	}
	states := map[uint64]map[string]string{base.Revision: maps.Clone(state)}
	var history []*line.KeyVersion
	rev := base.Revision
	for i := range 2000 {
		rev += 1 + rng.Uint64N(1000)
		key := fmt.Sprintf("k%06d", rng.IntN(400))
		l := &line.KeyVersion{Key: key, ModRevision: rev, CreateRevision: rev, Version: 1, Value: fmt.Append(nil, i)}
		if _, exists := state[key]; exists && rng.IntN(3) == 0 {
			l = &line.KeyVersion{Key: key, ModRevision: rev, Deleted: true}
			delete(state, key)
		} else {
			state[key] = string(l.Value)
		}
		history = append(history, l)
		states[rev] = maps.Clone(state)
	}

	for range 2 { // two processes, whose segments end at different revisions
		for from, left := base.Revision, history; len(left) > 0; {
			n := min(1+rng.IntN(200), len(left))
			a.storeSegment(t, from, left[n-1].ModRevision, left[:n])
			from, left = left[n-1].ModRevision, left[n:]
		}
	}

	for _, target := range []uint64{base.Revision, history[0].ModRevision, history[700].ModRevision, history[1234].ModRevision, history[1999].ModRevision} {
		m, changes, err := a.PlanRestore(t.Context(), "c1", target)
		if err != nil {
			t.Fatal(err)
		}
		got, last := map[string]string{}, ""
		for l, err := range a.KeysAt(t.Context(), m, changes, target) {
			if err != nil {
				t.Fatal(err)
			}
			if l.Key <= last {
				t.Fatalf("%s comes after %s", l.Key, last)
			}
			got[l.Key], last = string(l.Value), l.Key
		}
		if !maps.Equal(got, states[target]) {
			t.Errorf("at %d: %d keys, want %d", target, len(got), len(states[target]))
		}
	}

	if _, _, err := a.PlanRestore(t.Context(), "c1", rev+1); !errors.Is(err, ErrGap) || !strings.Contains(err.Error(), formatTime(rev)) {
		t.Errorf("after the end: %v", err)
	}
	if _, _, err := a.PlanRestore(t.Context(), "c1", base.Revision-1); !errors.Is(err, ErrGap) {
		t.Errorf("before the first base: %v", err)
	}

	// Without the segments that have one of the changes there is a gap.
	changes, err := a.Segments(t.Context(), "c1")
	if err != nil {
		t.Fatal(err)
	}
	hole := history[1000].ModRevision
	for _, c := range changes {
		if c.From < hole && hole <= c.To {
			if err := a.store.Delete(t.Context(), path.Join("c1", segmentDir, c.Name)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, _, err := a.PlanRestore(t.Context(), "c1", history[1999].ModRevision); !errors.Is(err, ErrGap) {
		t.Errorf("over a gap: %v", err)
	}
	if _, _, err := a.PlanRestore(t.Context(), "c1", history[500].ModRevision); err != nil {
		t.Errorf("before the gap: %v", err)
	}
}

// TestRestoreBeforeBaseInSameMillisecond: a base is used for an earlier revision of the same millisecond, but only if
// the segments do not reach the earlier revision.
func TestRestoreBeforeBaseInSameMillisecond(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(3)
	f.currentRevision = f.currentRevision>>12<<12 + 10
	first, err := a.Create(t.Context(), f, CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	f.currentRevision += 20
	next, err := a.Create(t.Context(), f, CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	if m, _, err := a.PlanRestore(t.Context(), "c1", first.Revision+5); err != nil || m.Revision != next.Revision {
		t.Errorf("without changes: %+v, %v", m, err)
	}

	a.storeSegment(t, first.Revision, next.Revision, nil)
	if m, changes, err := a.PlanRestore(t.Context(), "c1", first.Revision+5); err != nil || m.Revision != first.Revision || len(changes) != 1 {
		t.Errorf("with changes: %+v, %d, %v", m, len(changes), err)
	}
}

// TestResumeRevision: Follow continues where the segments end, even if there are newer bases. If the cluster no longer
// has the changes after that, Follow continues from a newer base.
func TestResumeRevision(t *testing.T) {
	bases := []*Manifest{{Revision: 10}, {Revision: 50}, {Revision: 60}, {Revision: 70}}
	segments := []Segment{{From: 10, To: 20}, {From: 20, To: 30}}
	for _, c := range []struct {
		bases    []*Manifest
		segments []Segment
		gapStart uint64
		want     uint64
	}{
		{bases, segments, 0, 30},
		{bases, segments, 30, 60},
		{bases, segments, 60, 70},
		{bases, segments, 70, 0},
		{bases, nil, 0, 60},
		{bases[:1], nil, 0, 10},
		{bases[1:], segments, 0, 60}, // the base before the segments is gone
		{nil, nil, 0, 0},
	} {
		if got := resumeRevision(c.bases, c.segments, c.gapStart); got != c.want {
			t.Errorf("with %d bases and %d segments, lost after %d: from %d, want %d", len(c.bases), len(c.segments), c.gapStart, got, c.want)
		}
	}
}

// TestPrune: after pruning, every point in the retention window can still be restored.
func TestPrune(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(10)
	var revs []uint64
	for days := range 6 {
		f.currentRevision = revision.FromTime(time.Now().Add(-time.Duration(5-days)*24*time.Hour - time.Hour))
		if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
			t.Fatal(err)
		}
		revs = append(revs, f.currentRevision)
		if days > 0 {
			a.storeSegment(t, revs[days-1], revs[days], nil)
		}
	}

	if err := a.Prune(t.Context(), "c1", 48*time.Hour); err != nil {
		t.Fatal(err)
	}
	left, err := a.baseRevisions(t.Context(), "c1")
	if err != nil || !slices.Equal(left, revs[3:]) {
		t.Errorf("left are %v of %v, %v", left, revs, err)
	}
	if _, _, err := a.PlanRestore(t.Context(), "c1", revision.FromTime(time.Now().Add(-47*time.Hour))); err != nil {
		t.Errorf("a point in time within the retention period: %v", err)
	}

	if err := a.Prune(t.Context(), "c1", time.Nanosecond); err != nil {
		t.Fatal(err)
	}
	if left, err := a.baseRevisions(t.Context(), "c1"); err != nil || len(left) != 1 {
		t.Errorf("left are %v, %v", left, err)
	}
}

// TestPruneTempFiles: pruning deletes temporary files that killed processes have left in any directory, except for recent
// ones, which may still be in use.
func TestPruneTempFiles(t *testing.T) {
	a, dir := newTestArchive(t)
	m, err := a.Create(t.Context(), newFakeCluster(10), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	killed := basePath("c1", m.Revision-1, "")
	for _, subdir := range []string{killed, basePath("c1", m.Revision, ""), "c1/" + segmentDir, "c1/" + accessDir} {
		subdir = filepath.Join(dir, subdir)
		if err := os.MkdirAll(subdir, 0o700); err != nil {
			t.Fatal(err)
		}
		for name, age := range map[string]time.Duration{"young": time.Second, "old": 2 * staleTempFileAge} {
			file, mtime := filepath.Join(subdir, fsync.TempPrefix+name), time.Now().Add(-age)
			if err := errors.Join(os.WriteFile(file, nil, 0o600), os.Chtimes(file, mtime, mtime)); err != nil {
				t.Fatal(err)
			}
		}
	}

	if err := a.Prune(t.Context(), "c1", time.Hour); err != nil {
		t.Fatal(err)
	}
	left, err := filepath.Glob(filepath.Join(dir, "c1", "*", fsync.TempPrefix+"*"))
	inBases, err2 := filepath.Glob(filepath.Join(dir, "c1", "*", "*", fsync.TempPrefix+"*"))
	left = append(left, inBases...)
	if err != nil || err2 != nil || len(left) != 4 {
		t.Errorf("left are %q, %v, %v", left, err, err2)
	}
	for _, file := range left {
		if filepath.Base(file) != fsync.TempPrefix+"young" {
			t.Errorf("%s is left", file)
		}
	}
}

// TestNoPlainTextLeft: the temporary file with changed values has no name, so it does not outlive a killed process.
func TestNoPlainTextLeft(t *testing.T) {
	a, _ := newTestArchive(t)
	m, err := a.Create(t.Context(), newFakeCluster(10), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	end := m.Revision + 9
	a.storeSegment(t, m.Revision, end, []*line.KeyVersion{{Key: "k000003", Value: []byte("new"), ModRevision: end, CreateRevision: 7, Version: 3}})
	changes, err := a.Segments(t.Context(), "c1")
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	read := 0
	for l, err := range a.KeysAt(t.Context(), m, changes, end) {
		if err != nil {
			t.Fatal(err)
		}
		read++
		if l.Key == "k000003" && string(l.Value) != "new" {
			t.Errorf("the value is %q", l.Value)
		}
		if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
			t.Fatalf("there are %v, %v", files, err)
		}
	}
	if read != 10 {
		t.Errorf("%d keys", read)
	}
}

// TestKeysWithPrefixAtReadsFewObjects: reading the keys with a prefix does not read other objects of the base.
func TestKeysWithPrefixAtReadsFewObjects(t *testing.T) {
	a, dir := newTestArchive(t)
	m, err := a.Create(t.Context(), newFakeCluster(3000), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	end := m.Revision + 9
	a.storeSegment(t, m.Revision, end, []*line.KeyVersion{
		{Key: "k000001", ModRevision: end, Deleted: true}, {Key: "k002900x", ModRevision: end, CreateRevision: end, Version: 1},
		{Key: "z", ModRevision: end, CreateRevision: end, Version: 1},
	})
	segments, err := a.Segments(t.Context(), "c1")
	if err != nil {
		t.Fatal(err)
	}

	for _, f := range m.Files {
		if string(f.LastKey) < "k0029" {
			if err := os.Remove(filepath.Join(dir, basePath("c1", m.Revision, f.Name))); err != nil {
				t.Fatal(err)
			}
		}
	}

	for want, changes := range map[int][]Segment{100: nil, 101: segments} {
		n := 0
		for l, err := range a.KeysWithPrefixAt(t.Context(), m, changes, end, "k0029") {
			if err != nil || !strings.HasPrefix(l.Key, "k0029") {
				t.Fatal(l, err)
			}
			n++
		}
		if n != want {
			t.Errorf("with %d changes there are %d keys, want %d", len(changes), n, want)
		}
	}
}

// TestMachineClockYearsAhead: if the clock of this host is years ahead, Prune still keeps what it should, and Follow
// does not create bases too early.
func TestMachineClockYearsAhead(t *testing.T) {
	a, _ := newTestArchive(t)
	f := newFakeCluster(10)
	var revs []uint64
	for days := range 5 {
		f.currentRevision = revision.FromTime(time.Now().AddDate(-3, 0, days))
		if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
			t.Fatal(err)
		}
		revs = append(revs, f.currentRevision)
	}

	if err := a.Prune(t.Context(), "c1", 36*time.Hour); err != nil {
		t.Fatal(err)
	}
	if left, err := a.baseRevisions(t.Context(), "c1"); err != nil || !slices.Equal(left, revs[2:]) {
		t.Errorf("left are %v of %v, %v", left, revs, err)
	}

	follow := &archiveSink{storedUpTo: revs[4], base: &Manifest{Time: revision.Time(revs[3])}, opts: FollowOptions{BaseEvery: 36 * time.Hour}}
	if follow.baseIsDue() {
		t.Error("a new base is due after one day")
	}
	follow.base.Time = revision.Time(revs[2])
	if !follow.baseIsDue() {
		t.Error("no new base is due after two days")
	}
}

// TestPruneUnreadableOldest: if the oldest base is temporarily unreadable, Prune keeps the segments that a restore from it
// needs.
func TestPruneUnreadableOldest(t *testing.T) {
	a, dir := newTestArchive(t)
	f := newFakeCluster(10)
	var revs []uint64
	for _, age := range []time.Duration{72 * time.Hour, 24 * time.Hour} {
		f.currentRevision = revision.FromTime(time.Now().Add(-age))
		revs = append(revs, f.currentRevision)
		if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	a.storeSegment(t, revs[0], revs[1], nil)

	manifest := filepath.Join(dir, basePath("c1", revs[0], manifestObject))
	intact, err := os.ReadFile(manifest)
	if err != nil || os.WriteFile(manifest, intact[:10], 0o600) != nil {
		t.Fatal(err)
	}
	if err := a.Prune(t.Context(), "c1", 48*time.Hour); err != nil {
		t.Fatal(err)
	}

	if err := os.WriteFile(manifest, intact, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, _, err := a.PlanRestore(t.Context(), "c1", revision.FromTime(time.Now().Add(-47*time.Hour))); err != nil {
		t.Errorf("a point in time within the retention period: %v", err)
	}
}
