package watch

import (
	"testing"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
)

// TestCancelledWatchUnblocksFeed: a transaction blocks an idle feed because of a single watch. When that watch is cancelled,
// the feed goes on where the transaction has stopped it. It does not read all changes since its last event.
func TestCancelledWatchUnblocksFeed(t *testing.T) {
	d := &dispatcher{syncedWatches: newWatchIndex(), unsyncedWatches: newWatchIndex(), cursor: 200, readUpTo: 200}
	s := &sender{
		feed:            &feed{shard: new(preparedShard), dispatcher: d, inbox: inbox{wake: make(chan struct{}, 1)}},
		syncedWatches:   newWatchIndex(),
		unsyncedWatches: newWatchIndex(),
		cursor:          10,
	}
	blocked, other := &watch{start: []byte("a"), end: []byte("b"), feed: s.feed}, &watch{start: []byte("x"), end: []byte("y"), feed: s.feed}
	for _, w := range []*watch{blocked, other} {
		s.syncedWatches.add(w)
		d.syncedWatches.add(w)
	}
	d.updateIntents([]fsm.IntentInfo{{Revision: 100, Accesses: []conflict.Access{conflict.Range([]byte("a"), []byte("b"), true)}}})
	s.removeWatches([]*watch{blocked})
	if _, err := s.findChanges(); err != nil || s.cursor != 100 || s.pendingUpTo != 200 {
		t.Errorf("the feed reads the changes from %d to %d: %v; want 100 to 200", s.cursor, s.pendingUpTo, err)
	}
}
