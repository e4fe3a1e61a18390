package shard

import (
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestHistoryHold: while a backup holds history, it stays on all replicas, whichever node leads and whatever is compacted. A
// hold that is not renewed expires after its TTL, and not earlier.
func TestHistoryHold(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		const ttl = 10 * time.Second
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("1"))

		hold := func() uint64 {
			t.Helper()
			held, out, err := c.leader(1).HoldHistory(t.Context(), 7, 0, ttl, false)
			if err != nil || out.Code != fsm.OK {
				t.Fatalf("hold: %+v, %v", out, err)
			}
			return held
		}
		since := hold()
		c.put(1, key, []byte("2"))
		compact := func() uint64 {
			t.Helper()
			oldest, err := c.leader(1).Compact(t.Context(), 1<<60)
			if err != nil {
				t.Fatal(err)
			}
			return oldest
		}

		for range 4 {
			if oldest := compact(); oldest != since {
				t.Fatalf("history is kept from %d on, held from %d on", oldest, since)
			}
			leader := c.leader(1)
			before := leader.Group().Status().LastIndex
			if renewed := hold(); renewed != since {
				t.Errorf("held from %d on, and then from %d", since, renewed)
			}
			if n := leader.Group().Status().LastIndex - before; n > 0 {
				t.Errorf("a renewal wrote %d entries", n)
			}

			if err := c.nodes[leader.Member().Node].HandOverLeadership(t.Context()); err != nil {
				t.Fatal(err)
			}
			time.Sleep(ttl - 2*time.Second) // each new leader gives the hold its whole TTL
		}

		hold()
		time.Sleep(ttl + 3*time.Second)
		if oldest := compact(); oldest <= since {
			t.Errorf("the hold was not renewed, and history is kept from %d on", oldest)
		}
		if _, out, err := c.leader(1).HoldHistory(t.Context(), 8, since, ttl, false); err != nil || out.Code != fsm.HistoryGone {
			t.Errorf("history that is gone is held: %+v, %v", out, err)
		}
	})
}

// TestOldestHistoryHoldEnds: of the holds that keep too much, the oldest ends.
func TestOldestHistoryHoldEnds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Retention = DefaultRetention
			cfg.Retention.History, cfg.Retention.HistoryBytes = time.Second, 8<<20
		}
		c.start()
		c.awaitReady()

		key := c.keyInShard(1, 0)
		for id := range uint64(2) {
			if _, out, err := c.leader(1).HoldHistory(t.Context(), id+1, 0, time.Hour, false); err != nil || out.Code != fsm.OK {
				t.Fatalf("hold: %+v, %v", out, err)
			}
			for range 6 {
				c.put(1, key, make([]byte, 1<<20))
			}
			time.Sleep(5 * time.Second)
			if left := c.leader(1).FSM().HistoryHolds(); left[id+1] == nil || left[1] == nil != (id == 1) {
				t.Errorf("after %d MiB of history there are the holds %v", 6*(id+1), left)
			}
		}
	})
}

// TestShortHistoryHold: a hold lasts for its TTL, even if that is no longer than a tick of the timers.
func TestShortHistoryHold(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		for i := range 5 {
			_, out, err := c.leader(1).HoldHistory(t.Context(), 7, 0, time.Second, i > 0)
			if err != nil || out.Code != fsm.OK {
				t.Errorf("request %d: got %+v, %v, want OK", i, out, err)
			}
			time.Sleep(900 * time.Millisecond)
		}
	})
}

// TestRenewalOfExpiringHold: the leader does not acknowledge the renewal of a hold that it is about to release.
func TestRenewalOfExpiringHold(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		const holds, ttl = 8, 5 * time.Second
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		leader := c.leader(1)
		holdAll := func(renew bool) (acknowledged [holds]bool) {
			var requests sync.WaitGroup
			for i := range uint64(holds) {
				requests.Go(func() {
					_, out, err := leader.HoldHistory(t.Context(), i+1, 0, ttl, renew)
					if err != nil {
						t.Error(err)
					}
					acknowledged[i] = err == nil && out.Code == fsm.OK
				})
			}
			requests.Wait()
			return acknowledged
		}

		holdAll(false)
		holdAll(true) // all holds now expire on the same tick
		net.SetDefaultLatency(10 * time.Millisecond)
		for len(leader.FSM().HistoryHolds()) == holds {
			time.Sleep(5 * time.Millisecond)
		}

		acknowledged := holdAll(true)
		time.Sleep(time.Second)
		for i, want := range acknowledged {
			if got := leader.FSM().HistoryHolds()[uint64(i+1)] != nil; got != want {
				t.Errorf("hold %d exists: got %t, want %t", i+1, got, want)
			}
		}
	})
}
