package archive

import (
	"context"
	"iter"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// singleUpdateSource returns all its changes in one update.
type singleUpdateSource struct {
	Source
	update client.Update
}

func (s singleUpdateSource) Changes(context.Context, uint64, uint64) iter.Seq2[client.Update, error] {
	return func(yield func(client.Update, error) bool) { yield(s.update, nil) }
}

// TestUpdateIsSplit: an update that exceeds a segment is split, but only between revisions.
func TestUpdateIsSplit(t *testing.T) {
	update := client.Update{Revision: 20}
	for _, revision := range []uint64{11, 11, 13, 15, 15} {
		update.Events = append(update.Events, &client.Event{KV: client.KeyValue{Key: "k", ModRevision: revision}})
	}
	a := &Archive{store: FolderStore(t.TempDir()), maxTextBytes: 10}
	base := &Manifest{Cluster: "c1", Revision: 10}
	if err := a.storeChangesSince(t.Context(), singleUpdateSource{update: update}, base, update.Revision); err != nil {
		t.Fatal(err)
	}

	segments, err := a.Segments(t.Context(), "c1")
	if err != nil {
		t.Fatal(err)
	}
	var bounds []uint64
	for _, s := range segments {
		bounds = append(bounds, s.From, s.To)
	}
	if want := []uint64{10, 11, 11, 13, 13, 20}; !slices.Equal(bounds, want) {
		t.Errorf("the segments have the bounds %v, want %v", bounds, want)
	}
}
