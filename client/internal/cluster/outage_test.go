package cluster

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/harness/badnet"
)

// TestWaitsTakeTurnsInOutage: operations without a deadline, such as lock waits, retry one at a time while no node can
// be reached, and all continue promptly afterwards.
func TestWaitsTakeTurnsInOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newOfflineCluster(t)
		defer c.Close()
		if err := c.applyMap("a:1", badnet.ClusterMap(1, "a:1")); err != nil {
			t.Fatal(err)
		}
		sh := c.table.Load().shards[1]

		var attempts atomic.Int64
		var available atomic.Bool
		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() {
				r := c.NewRetryUntil(t.Context(), time.Now().Add(time.Hour))
				r.NoConnectTimeout = true
				for !available.Load() {
					attempts.Add(1)
					if err := r.BackOff(sh, sh.PickReplica(), LocalOutcome(ErrNotSent, nil, false)); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}

		time.Sleep(2 * time.Second)
		attempts.Store(0)
		time.Sleep(10 * time.Second)
		if got := attempts.Load(); got > 80 {
			t.Errorf("%d attempts in 10 s, want at most 80", got)
		}

		available.Store(true)
		began := time.Now()
		wg.Wait()
		if got := time.Since(began); got > 3*maxPause {
			t.Errorf("the last wait continued after %v, want at most %v", got, 3*maxPause)
		}
	})
}
