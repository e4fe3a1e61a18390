package sim

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestHotKeyWaitersFindNewLeader: clients that wait their turn for a hot key leave a leader that has stopped responding.
func TestHotKeyWaitersFindNewLeader(t *testing.T) {
	const (
		workers = 40
		work    = 20 * time.Millisecond
		allowed = 4500 * time.Millisecond
	)
	cfg := Config{Shards: 1, Latency: time.Millisecond, SyncDelay: time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		slowest := make([]time.Duration, workers)
		for i := range workers {
			worker := c.Connect(fmt.Sprint("worker", i), client.Config{})
			wg.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					_, err := worker.Transact(ctx, func(tx *client.Tx) error {
						_, _ = tx.Get("hot") // a failed read fails the commit
						time.Sleep(work)
						return tx.Put("hot", nil)
					})
					if err != nil && ctx.Err() == nil {
						t.Errorf("worker %d: %v", i, err)
					}
					slowest[i] = max(slowest[i], time.Since(began))
				}
			})
		}

		time.Sleep(3 * time.Second)
		leader := c.leaderOfShard(1)
		c.Net.Partition([]string{leader}, append(c.NamesExcept(leader), c.ClientHosts()...))
		time.Sleep(9 * time.Second)
		stop()
		wg.Wait()
		c.Net.Heal()
		if got := slices.Max(slowest); got > allowed {
			t.Errorf("the slowest Transact took %v, want at most %v", got, allowed)
		} else {
			t.Logf("the slowest Transact took %v", got)
		}
	})
}
