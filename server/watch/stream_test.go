package watch

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/store"
)

// preparedAt is the revision of a preparedShard's transaction.
const preparedAt = 100

// preparedShard is a leader whose last entry prepared a write of "key". Its clock stays at that revision, as it does while
// revisions are ahead of the wall clock.
type preparedShard struct {
	Shard
	store    *store.Store
	resolved chan struct{}
}

func newPreparedShard(t *testing.T) *preparedShard {
	t.Helper()
	st, err := store.Open(store.Config{Path: filepath.Join(t.TempDir(), "data"), Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = st.Close() })
	st.Begin(1, 1).Commit(preparedAt)
	return &preparedShard{store: st, resolved: make(chan struct{})}
}

func (s *preparedShard) Store() *store.Store                                    { return s.store }
func (*preparedShard) Expiry(context.Context, store.Version) *kvdpb.Expiry      { return nil }
func (*preparedShard) ID() uint32                                               { return 1 }
func (*preparedShard) AwaitLeadership(context.Context) (<-chan struct{}, error) { return nil, nil }
func (*preparedShard) Linearize(context.Context) error                          { return nil }
func (*preparedShard) AdvanceClock(uint64) error                                { return nil }
func (*preparedShard) CheckLayout(*kvdpb.Header, *kvdpb.WatchCreate) error      { return nil }
func (*preparedShard) HurryIntents()                                            {}
func (*preparedShard) Header() *kvdpb.ResponseHeader                            { return nil }
func (*preparedShard) APIError(error) *kvdpb.Error                              { return new(kvdpb.Error) }

func (*preparedShard) CloseRevision(_ context.Context, revision uint64, _ []conflict.Access) (uint64, error) {
	return max(revision, preparedAt), nil
}

func (s *preparedShard) CompleteRevision(revision uint64) (uint64, <-chan struct{}) {
	if intents, resolved := s.Unresolved(); len(intents) > 0 {
		return min(revision, preparedAt), resolved
	}
	return revision, nil
}

func (s *preparedShard) Unresolved() ([]fsm.IntentInfo, <-chan struct{}) {
	select {
	case <-s.resolved:
		return nil, nil
	default:
		return []fsm.IntentInfo{{Revision: preparedAt, Accesses: []conflict.Access{conflict.Key([]byte("key"), true)}}}, s.resolved
	}
}

func newAccount(bytes int) Account {
	budget := memory.NewBudget(bytes)
	return Account{Watches: budget.Consumer("watches", memory.State), Events: budget.Consumer("events", memory.Responses)}
}

// TestRejectedWatchLeavesNoDispatcher: a watch that is rejected for lack of memory starts nothing that the node would wait
// for at a compaction or at shutdown.
func TestRejectedWatchLeavesNoDispatcher(t *testing.T) {
	dispatchers := NewDispatchers(nil)
	err := dispatchers.NewStream(nil, newAccount(1)).CreateWatch(t.Context(), newPreparedShard(t), nil, new(kvdpb.WatchCreate))
	if !errors.Is(err, memory.ErrOverloaded) {
		t.Fatalf("got %v, want ErrOverloaded", err)
	}
	if got := len(dispatchers.list()); got != 0 {
		t.Errorf("got %d dispatchers, want 0", got)
	}
}

// TestPresentProgressCoversPreparedWrites: progress up to the present includes a prepared transaction, which its coordinator
// may already have acknowledged at a revision above this node's clock. Watches of other keys do not wait for it.
func TestPresentProgressCoversPreparedWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard, dispatchers := newPreparedShard(t), NewDispatchers(NewMetrics(prometheus.NewRegistry()))
		t.Cleanup(dispatchers.Wait)
		requestPresent := func(key string) <-chan uint64 {
			complete := make(chan uint64, 10)
			stream := dispatchers.NewStream(func(_ context.Context, resp *kvdpb.WatchResponse) error {
				if resp.Advanced != 0 {
					complete <- resp.Complete
				}
				return nil
			}, newAccount(1<<30))
			if err := stream.CreateWatch(t.Context(), shard, nil, &kvdpb.WatchCreate{Start: []byte(key), End: []byte(key + "\x00"), After: 1}); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			stream.RequestProgress(shard.ID(), &kvdpb.WatchAdvance{Id: 1})
			synctest.Wait()
			return complete
		}

		written := requestPresent("key")
		if got := len(requestPresent("other")); got != 1 {
			t.Errorf("watch of another key: got %d progress responses, want 1", got)
		}

		const committedAt = 2 * preparedAt
		batch := shard.store.Begin(2, 1)
		if _, _, err := batch.Put(committedAt, []byte("key"), nil, 0); err != nil {
			t.Fatal(err)
		}
		batch.Commit(committedAt + 1)
		close(shard.resolved)
		if got := <-written; got < committedAt {
			t.Errorf("got progress up to revision %d, want at least %d", got, committedAt)
		}
	})
}
