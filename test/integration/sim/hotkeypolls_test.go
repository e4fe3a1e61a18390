package sim

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestHotKeyPollRate: a client that waits its turn for a hot key polls for the cluster map at a fixed rate, however long it
// waits, and however many of its goroutines do.
func TestHotKeyPollRate(t *testing.T) {
	const (
		clients = 10
		period  = 30 * time.Second
		// One probe every 2 s, and the polls of any active client.
		maxPollsPerSecond = 0.7
	)
	for _, goroutines := range []int{4, 16} {
		cfg := Config{Nodes: 1, Shards: 1, Latency: time.Millisecond, SyncDelay: time.Millisecond}
		withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
			ctx, stop := context.WithCancel(t.Context())
			var wg sync.WaitGroup
			defer wg.Wait()
			defer stop()

			increment := func(tx *client.Tx) error {
				_, _ = tx.Get("hot") // a failed read fails the commit
				time.Sleep(40 * time.Millisecond)
				return tx.Put("hot", nil)
			}
			for i := range clients {
				worker := c.Connect(fmt.Sprint("worker", i), client.Config{})
				for range goroutines {
					wg.Go(func() {
						for ctx.Err() == nil {
							_, _ = worker.Transact(ctx, increment)
						}
					})
				}
			}

			time.Sleep(5 * time.Second)
			before := requestCount(c, "GetMap")
			time.Sleep(period)
			rate := float64(requestCount(c, "GetMap")-before) / clients / period.Seconds()
			t.Logf("%d goroutines per client: %.2f polls per client and second", goroutines, rate)
			if rate > maxPollsPerSecond {
				t.Errorf("got %.2f polls per client and second, want at most %v", rate, maxPollsPerSecond)
			}
		})
	}
}
