package archive

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/revision"
)

// TestVerifySegments: missing changes are found, whether a segment was lost, or was stored without one of its changes.
func TestVerifySegments(t *testing.T) {
	for _, lost := range []string{"nothing", "a segment", "a change"} {
		a, _ := newTestArchive(t)
		f := newFakeCluster(10)
		first, err := a.Create(t.Context(), f, CreateOptions{})
		if err != nil {
			t.Fatal(err)
		}

		rev := first.Revision
		for i := range 3 {
			l := &line.KeyVersion{Key: f.keys[i].Key, Value: []byte("new"), ModRevision: rev + 50, CreateRevision: 7, Version: 3}
			f.keys[i] = l
			switch {
			case i != 1 || lost == "nothing":
				a.storeSegment(t, rev, rev+100, []*line.KeyVersion{l})
			case lost == "a change":
				a.storeSegment(t, rev, rev+100, nil)
			}
			rev += 100
		}

		f.currentRevision = rev - 20
		if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
			t.Fatal(err)
		}
		a.storeSegment(t, rev, rev+100, nil)

		if err := a.VerifySegments(t.Context(), "c1"); (err == nil) != (lost == "nothing") {
			t.Errorf("%s is lost: %v", lost, err)
		}
	}
}

// TestBaseBeforeCorruptOne: if the newest base is corrupt, the one before it and the segments since restore the same
// keys, up to the last change.
func TestBaseBeforeCorruptOne(t *testing.T) {
	a, dir := newTestArchive(t)
	f := newFakeCluster(10)
	f.currentRevision = f.currentRevision>>12<<12 + 10
	first, err := a.Create(t.Context(), f, CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	second := revision.FromDuration(time.Second)
	f.currentRevision += second
	newest, err := a.Create(t.Context(), f, CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}

	end := newest.Revision + second
	a.storeSegment(t, first.Revision, end, []*line.KeyVersion{{Key: "last", ModRevision: end, CreateRevision: end, Version: 1}})
	if err := os.Remove(filepath.Join(dir, basePath("c1", newest.Revision, keysObject(0)))); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		rev  uint64
		last string
	}{{end, "last"}, {revision.FromTime(revision.Time(end)), "last"}, {newest.Revision, "k000009"}, {revision.FromTime(first.Time), "k000009"}} {
		changes, rev, err := a.PlanRestoreFrom(t.Context(), first, c.rev)
		if err != nil {
			t.Errorf("at %d: %v", c.rev, err)
			continue
		}

		last := ""
		for l, err := range a.KeysAt(t.Context(), first, changes, rev) {
			if err != nil {
				t.Fatal(err)
			}
			last = l.Key
		}
		if last != c.last {
			t.Errorf("at %d the last key is %q, want %q", c.rev, last, c.last)
		}
	}

	for _, rev := range []uint64{first.Revision - second, end + second} {
		if _, _, err := a.PlanRestoreFrom(t.Context(), first, rev); !errors.Is(err, ErrGap) {
			t.Errorf("at %d, where there is nothing: %v", rev, err)
		}
	}
}

// TestRestoreNamesTheFile: if any file that a restore needs is corrupt, the error names it.
func TestRestoreNamesTheFile(t *testing.T) {
	a, dir := newTestArchive(t)
	base, err := a.Create(t.Context(), newFakeCluster(1500), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	rev := base.Revision
	for range 3 {
		a.storeSegment(t, rev, rev+100, []*line.KeyVersion{{Key: "k000007", ModRevision: rev + 50, CreateRevision: 7, Version: 3}})
		rev += 100
	}

	read := func() error {
		m, changes, err := a.PlanRestore(t.Context(), "c1", rev)
		if err != nil {
			return err
		}
		for _, err := range a.KeysAt(t.Context(), m, changes, rev) {
			if err != nil {
				return err
			}
		}
		return nil
	}
	if err := read(); err != nil {
		t.Fatal(err)
	}

	parts, err := filepath.Glob(filepath.Join(dir, "c1", "base", "*", "*"+objectSuffix))
	changes, err2 := filepath.Glob(filepath.Join(dir, "c1", segmentDir, "*"))
	if err := errors.Join(err, err2); err != nil || len(parts) < 2 || len(changes) != 3 {
		t.Fatalf("%q, %q, %v", parts, changes, err)
	}
	for _, file := range append(slices.Concat(parts, changes), filepath.Join(dir, basePath("c1", base.Revision, manifestObject))) {
		intact, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, intact[:len(intact)/2], 0o600); err != nil {
			t.Fatal(err)
		}

		if err := read(); err == nil || !strings.Contains(err.Error(), filepath.Base(file)) {
			t.Errorf("%s is truncated: %v", filepath.Base(file), err)
		}
		if err := a.VerifySegments(t.Context(), "c1"); slices.Contains(changes, file) && (err == nil || !strings.Contains(err.Error(), filepath.Base(file))) {
			t.Errorf("%s is truncated, and VerifySegments returns %v", filepath.Base(file), err)
		}

		if err := os.WriteFile(file, intact, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}
