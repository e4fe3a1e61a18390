package sim

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Backoff does not delay a failover: the mean gap between a client's puts stays within 20% of the 1.1.0 client's.
func TestFailoverTime(t *testing.T) {
	const rounds = 5
	for _, fault := range []struct {
		name     string
		released time.Duration
		inject   func(c *Cluster, leader string)
	}{
		{"crash", 455 * time.Millisecond, (*Cluster).Crash},
		{"pause", 1060 * time.Millisecond, func(c *Cluster, leader string) { c.Net.SetPaused(leader, true) }},
		{"partition", 655 * time.Millisecond, func(c *Cluster, leader string) { c.Net.Partition([]string{leader}, c.NamesExcept(leader)) }},
		{"hung disk", 1560 * time.Millisecond, func(c *Cluster, leader string) { c.Disk(leader).SetSyncDelay(5 * time.Second) }},
	} {
		t.Run(fault.name, func(t *testing.T) {
			var mean time.Duration
			for range rounds {
				synctest.Test(t, func(t *testing.T) { mean += meanFailoverTime(t, fault.inject) / rounds })
			}

			t.Logf("mean: %v", mean)
			if mean > fault.released*12/10 {
				t.Errorf("a failover took %v, want at most 20%% more than %v", mean, fault.released)
			}
		})
	}
}

// meanFailoverTime fails a leader, and returns how long the next put of a client takes on average.
func meanFailoverTime(t *testing.T, inject func(c *Cluster, leader string)) time.Duration {
	c := Start(t, Config{Shards: 1, Latency: time.Millisecond})
	defer c.Close()
	c.WaitReady(time.Minute, c.Names()...)
	time.Sleep(10 * time.Second)

	clients := make([]*client.Client, 8)
	for i := range clients {
		clients[i] = c.Connect(fmt.Sprint("app", i), client.Config{})
		time.Sleep(13 * time.Millisecond) // spreads the clients' ticks
	}

	putAll := func(ctx context.Context) time.Duration {
		var total atomic.Int64
		var running sync.WaitGroup
		began := time.Now()
		for _, cl := range clients {
			running.Go(func() {
				if _, err := cl.Put(ctx, "k", nil); err != nil {
					t.Error(err)
				}
				total.Add(int64(time.Since(began)))
			})
		}
		running.Wait()
		return time.Duration(total.Load() / int64(len(clients)))
	}
	putAll(t.Context())

	leader := c.Node("n1").Leader("k")
	inject(c, leader)
	mean := putAll(t.Context())

	c.Net.SetPaused(leader, false)
	c.Net.Heal()
	c.Disk(leader).SetSyncDelay(0)
	time.Sleep(5 * time.Second)
	return mean
}
