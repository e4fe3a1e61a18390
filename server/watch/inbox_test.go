package watch

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestWatchLimits: a stream has a bounded number of watches, and so have those that its client creates and cancels without
// reading a message.
func TestWatchLimits(t *testing.T) {
	s := NewDispatchers(nil).NewStream(nil, Account{})
	s.watchCount = maxStreamWatches
	if err := s.CreateWatch(t.Context(), nil, nil, &kvdpb.WatchCreate{}); !errors.Is(err, ErrTooManyWatches) {
		t.Errorf("a watch above the limit: %v", err)
	}

	in := &inbox{wake: make(chan struct{}, 1), watches: make(map[uint64]*watch)}
	for range maxStreamWatches {
		if err := in.add(&watch{id: 1}); err != nil {
			t.Fatal(err)
		}
		if err := in.add(&watch{id: 1}); !errors.Is(err, ErrDuplicateWatchID) {
			t.Fatalf("a second watch with the same id: %v", err)
		}
		if !in.cancel(1) || in.cancel(1) {
			t.Fatal("a watch is not cancelled exactly once")
		}
	}
	if err := in.add(&watch{id: 1}); !errors.Is(err, ErrClientNotReading) {
		t.Errorf("a watch after %d others that were cancelled: %v", maxStreamWatches, err)
	}
	in.endAllWatches()
	if !errors.Is(in.add(&watch{id: 1}), errFeedEnded) {
		t.Error("a feed that has ended takes a watch")
	}
}
