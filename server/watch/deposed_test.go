package watch

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// deposedShard is a leader that has not yet noticed that it was replaced.
type deposedShard struct{ *preparedShard }

func (deposedShard) Linearize(context.Context) error { return errors.New("not the leader") }

// TestDeposedLeaderReplaysNothing: a deposed leader sends no history to a cross-shard watch. Its slots may have moved, and
// their new owner sends the same events.
func TestDeposedLeaderReplaysNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard, dispatchers := deposedShard{newPreparedShard(t)}, NewDispatchers(NewMetrics(prometheus.NewRegistry()))
		t.Cleanup(dispatchers.Wait)
		close(shard.resolved)
		batch := shard.store.Begin(2, 1)
		if _, _, err := batch.Put(preparedAt+1, []byte("moved"), nil, 0); err != nil {
			t.Fatal(err)
		}
		batch.Commit(preparedAt + 1)

		responses := make(chan *kvdpb.WatchResponse, 10)
		stream := dispatchers.NewStream(func(_ context.Context, resp *kvdpb.WatchResponse) error {
			responses <- resp
			return nil
		}, newAccount(1<<30))
		if err := stream.CreateWatch(t.Context(), shard, nil, &kvdpb.WatchCreate{Start: []byte("a"), End: []byte("z"), After: 1}); err != nil {
			t.Fatal(err)
		}
		if got := <-responses; got.Error == nil {
			t.Errorf("got %v, want an error", got)
		}
	})
}
