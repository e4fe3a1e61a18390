package sim

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestRoundLatency compares rounds with individual prepares when only the network takes time. Rounds must not be slower,
// however many clients there are.
func TestRoundLatency(t *testing.T) {
	const latency, txns = time.Millisecond, 10
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Latency: latency})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		tags := keysByLeader(t, cl, 2)

		meanLatency := func(clients int, withRange bool) time.Duration {
			time.Sleep(time.Second)
			start := time.Now()
			var wg sync.WaitGroup
			for i := range clients {
				wg.Go(func() {
					time.Sleep(time.Duration(i) * 3 * latency / time.Duration(clients))
					for k := range txns {
						a, b := fmt.Sprintf("{%s}%d-%d", tags[0], i, k), fmt.Sprintf("{%s}%d-%d", tags[1], i, k)
						txn := client.Txn{Then: []client.Op{client.OpPut(a, nil), client.OpPut(b, nil)}}
						if withRange {
							txn.Else = []client.Op{client.OpDeleteRange(client.Prefix(b + "/"))}
						}
						if _, err := cl.Txn(timeoutContext(t, recoverTimeout), txn); err != nil {
							t.Error(err)
						}
					}
				})
			}
			wg.Wait()
			return time.Since(start) / txns
		}

		meanLatency(1, false) // opens the connections
		for _, clients := range []int{1, 4, 16} {
			individual, rounds := meanLatency(clients, true), meanLatency(clients, false)
			t.Logf("%d clients: %v individually, %v in rounds", clients, individual, rounds)
			limit := individual + latency/2 // allows for background entries
			if rounds > limit {
				t.Errorf("%d clients: a transaction takes %v in rounds, want at most %v", clients, rounds, limit)
			}
		}
	})
}
