package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Canceled transactions leave the queue, even if their coordinator has no replica of that shard and its leader has changed.
func TestCanceledTurnsLeaveQueue(t *testing.T) {
	for _, failover := range []bool{false, true} {
		t.Run(fmt.Sprint("failover=", failover), func(t *testing.T) {
			withTxnFleet(t, Config{Nodes: 6, Shards: 2}, 3, func(t *testing.T, f *txnFleet) {
				if slices.Contains(f.replicasByShard()[2], f.leaderOfShard(1)) {
					t.Fatal("the coordinator has a replica of the participant")
				}
				if failover {
					f.StopNode(f.leaderOfShard(2))
					time.Sleep(3 * time.Second)
				}
				hot := f.keyOn(2, "hot")
				f.wantServed(time.Second, putBlindly(f.keyOn(1, "own"), hot))
				held, _, err := f.clients[1].Internal().LatchKeys(f.ctx, time.Second, hot)
				noError(t, err)

				ctx, cancel := context.WithCancel(f.ctx)
				var waiters sync.WaitGroup
				for i := range 16 {
					waiters.Go(func() {
						_ = putBlindly(f.keyOn(1, fmt.Sprint("own", i)), hot)(&txnFleet{Cluster: f.Cluster, ctx: ctx}, f.clients[2])
					})
				}
				time.Sleep(200 * time.Millisecond)
				cancel()
				waiters.Wait()
				time.Sleep(100 * time.Millisecond)
				_ = f.clients[1].Internal().ReleaseLatch(f.ctx, held)

				put(t, f.clients[0], "other", "") // its age is now
				f.wantServed(time.Second, putBlindly(f.keyOn(1, "own"), hot))
			})
		})
	}
}

// A transaction that has only waited for a key in doubt reports that it had no effect.
func TestBlockedTxnHasKnownOutcome(t *testing.T) {
	for _, latency := range []time.Duration{250 * time.Microsecond, 2 * time.Millisecond} {
		t.Run(latency.String(), func(t *testing.T) {
			withSlowAnchor(t, 1, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
				f.Net.SetDefaultLatency(latency)
				for _, timeout := range []time.Duration{100 * time.Millisecond, 400 * time.Millisecond, time.Second, 2 * time.Second} {
					var unknown atomic.Int32
					var callers sync.WaitGroup
					for i := range 20 {
						callers.Go(func() {
							caller := &txnFleet{Cluster: f.Cluster, ctx: timeoutContext(t, timeout)}
							if errors.Is(caller.putAll(f.clients[0], true /* conditional */, key(1, i), key(2, 0)), client.ErrOutcomeUnknown) {
								unknown.Add(1)
							}
						})
						time.Sleep(7 * time.Millisecond)
					}
					callers.Wait()
					if n := unknown.Load(); n > 0 {
						t.Errorf("timeout %v: got %d unknown outcomes of 20, want none", timeout, n)
					}
				}
			})
		})
	}
}
