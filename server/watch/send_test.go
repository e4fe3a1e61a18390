package watch

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

func (*preparedShard) LayoutChangedError(uint64) error { return errors.New("the slots have moved") }

// TestMovedChangeIsNotReportedComplete: a change's slot moves away after the dispatcher has found the change, but before the
// feeds have read it. The watches must end below the change, so that they get it from the new owner.
func TestMovedChangeIsNotReportedComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ownedAt, writtenAt, movedAt = preparedAt + 1, preparedAt + 2, preparedAt + 3
		key := []byte("moved")
		shard, dispatchers := newPreparedShard(t), NewDispatchers(NewMetrics(prometheus.NewRegistry()))
		t.Cleanup(dispatchers.Wait)
		close(shard.resolved)

		batch := shard.store.Begin(2, 1)
		batch.SetSlots(*slot.FullSet(), ownedAt)
		batch.Commit(ownedAt)

		// The feeds wait for the probe before they read.
		dispatchers.ProbePeers = func(context.Context, *kvdpb.QuietRange) []*kvdpb.QuietShard {
			time.Sleep(time.Millisecond)
			batch := shard.store.Begin(4, 1)
			batch.SetSlots(slot.Set{}, movedAt)
			batch.Commit(movedAt)
			return nil
		}

		responses := make(chan *kvdpb.WatchResponse, 100)
		for range minProbeFeeds {
			stream := dispatchers.NewStream(func(_ context.Context, resp *kvdpb.WatchResponse) error {
				responses <- resp
				return nil
			}, newAccount(1<<30))
			if err := stream.CreateWatch(t.Context(), shard, nil, &kvdpb.WatchCreate{Start: []byte("a"), End: []byte("z"), After: ownedAt}); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()

		batch = shard.store.Begin(3, 1)
		if _, _, err := batch.Put(writtenAt, key, nil, 0); err != nil {
			t.Fatal(err)
		}
		batch.Commit(writtenAt)

		for ended := 0; ended < minProbeFeeds; {
			resp := <-responses
			ended += len(resp.Ended)
			if resp.Complete >= writtenAt {
				t.Errorf("got %v, want progress below revision %d", resp, writtenAt)
			}
		}
	})
}

// secondShard is a preparedShard with another ID.
type secondShard struct{ *preparedShard }

func (secondShard) ID() uint32 { return 2 }

// slowShard delays its dispatcher, so that a new watch joins at the dispatcher's initial cursor.
type slowShard struct{ *preparedShard }

func (s slowShard) Unresolved() ([]fsm.IntentInfo, <-chan struct{}) {
	time.Sleep(time.Microsecond)
	return s.preparedShard.Unresolved()
}

// TestDelayedReportPrecedesNextFeed: a feed lists another shard as complete, and is descheduled before it sends the message.
// The message must not follow the join of a watch on that shard's next feed, which a transaction holds at a lower revision.
func TestDelayedReportPrecedesNextFeed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const reportedAt, movedAt = preparedAt + 10, preparedAt + 20
		const blockedWatch = 3
		shard, reporter := newPreparedShard(t), secondShard{newPreparedShard(t)}
		dispatchers := NewDispatchers(NewMetrics(prometheus.NewRegistry()))
		t.Cleanup(dispatchers.Wait)

		responses := make(chan *kvdpb.WatchResponse, 100)
		stream := dispatchers.NewStream(func(_ context.Context, resp *kvdpb.WatchResponse) error {
			if len(resp.Also) > 0 {
				time.Sleep(time.Millisecond)
			}
			responses <- resp
			return nil
		}, newAccount(1<<30))
		startWatch := func(id uint64, shard Shard, key string) {
			create := &kvdpb.WatchCreate{Watch: id, Start: []byte(key), End: []byte(key + "\x00"), After: preparedAt}
			if err := stream.CreateWatch(t.Context(), shard, nil, create); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
		}

		startWatch(1, shard, "other")
		startWatch(2, reporter, "other")
		stream.RequestProgress(reporter.ID(), &kvdpb.WatchAdvance{Id: 1, Revision: reportedAt, All: true})
		synctest.Wait()

		batch := shard.store.Begin(2, 1)
		batch.SetSlots(*slot.FullSet(), movedAt)
		batch.Commit(movedAt)
		startWatch(blockedWatch, slowShard{shard}, "key")

		for resp := <-responses; !slices.Contains(resp.Also, shard.ID()); resp = <-responses {
			if slices.Contains(resp.Joined, blockedWatch) {
				t.Errorf("got %v before the report of revision %d, want it afterwards", resp, reportedAt)
			}
		}
	})
}
