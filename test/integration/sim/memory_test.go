package sim

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Concurrent writers and cross-shard ranges need several times the memory budget. All complete, and no client is
// disconnected, although each reads only one shard at a time.
func TestBurstsExceedMemoryBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys, keysPerTag, readers = 48, 6, 4
		c := Start(t, Config{Nodes: 1, Shards: 4, MaxMemory: 64 << 20, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		ctx, value := timeoutContext(t, time.Minute), make([]byte, 512<<10)
		writer := c.Connect("writer", client.Config{})
		var running sync.WaitGroup
		for i := range keys {
			running.Go(func() {
				if _, err := writer.Put(ctx, fmt.Sprintf("k/{%d}%d", i/keysPerTag, i), value); err != nil {
					t.Error(err)
				}
			})
		}
		running.Wait()
		for i := range readers {
			reader := c.Connect(fmt.Sprint("reader", i), client.Config{})
			running.Go(func() {
				got := 0
				for _, err := range reader.Range(ctx, client.Prefix("k/")) {
					if err != nil {
						t.Error(err)
					}
					got++
				}
				if got != keys {
					t.Errorf("got %d keys, want %d", got, keys)
				}
			})
		}
		running.Wait()
		if got := c.Node("n1").Memory().Disconnected(); got != 0 {
			t.Errorf("%d reading clients were disconnected, want 0", got)
		}
	})
}
