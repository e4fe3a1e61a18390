package archive

import (
	"context"
	"errors"
	"iter"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
)

// newFakeClusterWithTTLs returns a cluster as one reader sees it. All but the first keys expire at the given time.
func newFakeClusterWithTTLs(at time.Time, owner string) *fakeCluster {
	f := newFakeCluster(1000)
	for i, l := range f.keys[300:] {
		l.Lease = uint64(i + 1)
		l.Expiry = &client.Expiry{TTL: time.Hour, At: at, Owner: owner}
	}
	return f
}

// pausingSource calls pause before it yields the key at an index.
type pausingSource struct {
	*fakeCluster
	index int
	pause func()
}

func (s pausingSource) Keys(ctx context.Context, start string, rev uint64) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		for l, err := range s.fakeCluster.Keys(ctx, start, rev) {
			if l == s.keys[s.index] {
				s.pause()
			}
			if !yield(l, err) {
				return
			}
		}
	}
}

// Two processes that write one base do not corrupt it, although their lines for keys with a TTL differ. A third one resumes it.
func TestBaseWithTTLsHasSeveralWriters(t *testing.T) {
	a, _ := newTestArchive(t)
	first := newFakeClusterWithTTLs(time.Now(), "")
	second := newFakeClusterWithTTLs(time.Now().Add(time.Second), "a name that changes where objects end")

	var completed *Manifest
	first.failAfter = 900
	_, err := a.Create(t.Context(), pausingSource{first, 500, func() {
		var err error
		completed, err = a.Create(t.Context(), second, CreateOptions{calledByFollow: true})
		if err != nil {
			t.Fatal(err)
		}
	}}, CreateOptions{})
	if !errors.Is(err, errConnection) || completed.Revision != first.currentRevision {
		t.Fatalf("got %v and the base %d, want errConnection and %d", err, completed.Revision, first.currentRevision)
	}
	if err := a.VerifyBase(t.Context(), completed, nil); err != nil {
		t.Fatalf("the other writer has corrupted the base: %v", err)
	}

	if err := a.store.Delete(t.Context(), basePath("c1", completed.Revision, manifestObject)); err != nil {
		t.Fatal(err)
	}
	first.failAfter = 250 // enough only for the end of the base
	resumed, err := a.Create(t.Context(), first, CreateOptions{calledByFollow: true})
	if err != nil {
		t.Fatal(err)
	}
	if err := a.VerifyBase(t.Context(), resumed, nil); err != nil {
		t.Error(err)
	}
	if resumed.Format != expiryFormat || resumed.LeasedKeys != 700 {
		t.Errorf("got format %d with %d leased keys, want %d and 700", resumed.Format, resumed.LeasedKeys, expiryFormat)
	}
}
