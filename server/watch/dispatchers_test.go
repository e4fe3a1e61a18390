package watch

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestNewReplicaGetsNewDispatcher: a shard leaves the node and returns, while a client that does not read keeps the old
// replica's dispatcher alive. Other clients get the changes of the new replica.
func TestNewReplicaGetsNewDispatcher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		removed, current := newPreparedShard(t), newPreparedShard(t)
		dispatchers := NewDispatchers(NewMetrics(prometheus.NewRegistry()))
		t.Cleanup(dispatchers.Wait)
		startWatch := func(shard *preparedShard, send func(context.Context, *kvdpb.WatchResponse) error) {
			close(shard.resolved)
			stream := dispatchers.NewStream(send, newAccount(1<<30))
			if err := stream.CreateWatch(t.Context(), shard, nil, &kvdpb.WatchCreate{After: preparedAt}); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
		}

		startWatch(removed, func(ctx context.Context, _ *kvdpb.WatchResponse) error {
			<-ctx.Done()
			return ctx.Err()
		})
		if err := removed.store.Close(); err != nil {
			t.Fatal(err)
		}

		events := make(chan *kvdpb.WatchEvent, 10)
		startWatch(current, func(_ context.Context, resp *kvdpb.WatchResponse) error {
			for _, event := range resp.Events {
				events <- event
			}
			return nil
		})
		batch := current.store.Begin(2, 1)
		batch.SetSlots(*slot.FullSet(), 0 /* layout */)
		if _, _, err := batch.Put(preparedAt+1, []byte("key"), nil, 0); err != nil {
			t.Fatal(err)
		}
		batch.Commit(preparedAt + 1)

		synctest.Wait()
		if got := len(events); got != 1 {
			t.Errorf("got %d events, want 1", got)
		}
	})
}
