package sim

import (
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestFutureProgressDelaysOnlyItsWatch: a watch that requests progress up to a future revision gets it in due course, and
// the client's other watches continue meanwhile.
func TestFutureProgressDelaysOnlyItsWatch(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		cache, err := cl.NewCache(t.Context(), "key")
		noError(t, err)
		defer cache.Close()

		future := client.RevisionAt(client.TimeOf(put(t, cl, "key", "old")).Add(10 * time.Second))
		var progress client.ProgressRequester
		progress.UpTo(future)
		var waiting sync.WaitGroup
		defer waiting.Wait()
		waiting.Go(func() {
			for u, err := range cl.Watch(timeoutContext(t, 11*time.Second), client.Prefix("other"), client.WithProgressRequester(&progress)) {
				if u.Revision >= future {
					return
				}
				t.Errorf("got revision %d and error %v, want at least revision %d", u.Revision, err, future)
			}
		})

		time.Sleep(3 * time.Second)
		put(t, cl, "key", "new")
		noError(t, cache.Sync(timeoutContext(t, time.Second)))
		if got := cache.Staleness(); got > 2*time.Second {
			t.Errorf("staleness of the other watch: got %v, want at most 2s", got)
		}
	})
}
