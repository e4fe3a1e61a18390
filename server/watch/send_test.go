package watch

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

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
