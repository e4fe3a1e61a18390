package archive

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// TestUsersAndRolesAt: UsersAndRolesAt returns the newest users and roles from before a revision, whether they were
// stored with a base or between two.
func TestUsersAndRolesAt(t *testing.T) {
	a, dir := newTestArchive(t)
	f := newFakeCluster(10)
	minute := revision.FromDuration(time.Minute)
	f.currentRevision -= 60 * minute
	first := f.currentRevision
	const changed = `{"users":[{"name":"new"}]}`
	want := func(rev uint64, text string, since uint64) {
		t.Helper()
		if data, got, err := a.UsersAndRolesAt(t.Context(), "c1", rev); err != nil || string(data) != text || got != since {
			t.Errorf("%d minutes later: %q since %d, %v; want %q since %d", (rev-first)/minute, data, got, err, text, since)
		}
	}

	if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
		t.Fatal(err)
	}
	if err := a.putRecord(t.Context(), "c1", accessDir, first+2*minute, []byte(changed)); err != nil {
		t.Fatal(err)
	}

	want(first, "{}", first)
	want(revision.FromTime(revision.Time(first)), "{}", first) // users give times in milliseconds, which are slightly before the revision
	want(first+minute, "{}", first)
	want(first+2*minute, changed, first+2*minute)
	want(0, changed, first+2*minute)
	if _, _, err := a.UsersAndRolesAt(t.Context(), "c1", first-minute); !errors.Is(err, ErrGap) {
		t.Errorf("before the first base: %v", err)
	}

	f.currentRevision = first + 5*minute
	if _, err := a.Create(t.Context(), f, CreateOptions{}); err != nil {
		t.Fatal(err)
	}
	want(first+3*minute, changed, first+2*minute)
	want(0, "{}", f.currentRevision)

	files, err := filepath.Glob(filepath.Join(dir, "c1", accessDir, "*"))
	if err != nil || len(files) != 1 || os.WriteFile(files[0], []byte("damaged"), 0o600) != nil {
		t.Fatal(files, err)
	}
	if _, _, err := a.UsersAndRolesAt(t.Context(), "c1", first+3*minute); !errors.As(err, new(*CorruptError)) {
		t.Errorf("a corrupt object: %v", err)
	}

	if err := a.Prune(t.Context(), "c1", 0); err != nil {
		t.Fatal(err)
	}
	if left, err := a.store.List(t.Context(), "c1/"+accessDir); err != nil || len(left) != 0 {
		t.Errorf("after pruning: %v, %v", left, err)
	}
}
