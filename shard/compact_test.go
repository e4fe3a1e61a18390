package shard

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestCompact drops the history of a shard on all replicas, but no current version. To compact again, or at a lower
// revision, changes nothing.
func TestCompact(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		first := c.put(1, key, []byte("1")).Revision
		second := c.put(1, key, []byte("2")).Revision
		third := c.put(1, key, []byte("3")).Revision
		r := c.leader(1)

		for _, step := range []struct{ below, want uint64 }{{second, second}, {first, second}, {1 << 60, third}, {third, third}} {
			before := r.Group().Status().LastIndex
			oldest, err := r.Compact(t.Context(), step.below)
			if err != nil || oldest != step.want {
				t.Fatalf("compact below %d: oldest %d, %v; want %d", step.below, oldest, err, step.want)
			}
			if n := r.Group().Status().LastIndex - before; n > 1 {
				t.Errorf("%d entries", n)
			}

			time.Sleep(time.Second) // until the followers have applied it
			for _, name := range c.names {
				r, _ := c.nodes[name].Replica(1)
				if _, _, err := r.Store().Get(t.Context(), key, step.want-1); !errors.Is(err, store.ErrCompacted) {
					t.Errorf("%s, below %d: %v", name, step.want, err)
				}
				for _, rev := range []uint64{0, third} {
					if v, ok, err := r.Store().Get(t.Context(), key, rev); err != nil || !ok || string(v.Value) != "3" {
						t.Errorf("%s, at %d: %q, %v, %v", name, rev, v.Value, ok, err)
					}
				}
			}
		}
	})
}

// useClocksAhead makes the wall clocks of all nodes run ahead until setBack is called.
func (c *cluster) useClocksAhead(offset time.Duration) (setBack func()) {
	var ahead atomic.Int64
	ahead.Store(int64(offset))
	c.configure = func(cfg *Config) {
		cfg.WallClock = func() time.Time { return virtualWallClock().Add(time.Duration(ahead.Load())) }
	}
	return func() { ahead.Store(0) }
}

// TestHistoryAfterClocksWereAhead: after clocks were an hour ahead and are set back, overwritten values do not stay on disk
// for an hour.
func TestHistoryAfterClocksWereAhead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		setBack := c.useClocksAhead(time.Hour)
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		first := c.put(1, key, []byte("v")).Revision

		setBack()
		last := first
		for range 60 {
			time.Sleep(time.Second)
			last = c.put(1, key, []byte("v")).Revision
		}

		if since, err := c.leader(1).Compact(t.Context(), last); err != nil || !store.HistoryDropped(first, since) {
			t.Errorf("history is kept since revision %d, and a put a minute ago has revision %d: %v", since, first, err)
		}
		if lead := revision.Time(last).Sub(virtualWallClock()); lead > time.Hour-20*time.Second {
			t.Errorf("revisions are still %v ahead", lead)
		}
	})
}

// TestFullDiskDropsHistory: on a nearly full disk, an idle shard drops its history as soon as fullDiskHistory allows it.
// Otherwise, clients that have deleted keys would wait longer until they can put again. After clocks were ahead, that takes
// twice as long.
func TestFullDiskDropsHistory(t *testing.T) {
	const segment = 17 * time.Second // the store drops history in segments of 16.4 seconds
	const limit = segment + fullDiskHistory + time.Second
	t.Run("normal", func(t *testing.T) { testFullDiskDropsHistory(t, 0, limit) })
	t.Run("clocks were ahead", func(t *testing.T) { testFullDiskDropsHistory(t, time.Hour, 2*limit) })
}

func testFullDiskDropsHistory(t *testing.T, clocksWereAhead, limit time.Duration) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		setBack := c.useClocksAhead(clocksWereAhead)
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		last := c.put(1, c.keyInShard(1, 0), []byte("v")).Revision
		setBack()
		const total = 10 << 30
		for _, disk := range disks {
			disk.SetSpace(reserveOf(total)*3/4, total)
		}
		c.waitUntil(limit, func() error {
			if since := c.leader(1).Store().State().CompactedRevision; !store.HistoryDropped(last, since) {
				return fmt.Errorf("history is kept since revision %d, and the last put has revision %d", since, last)
			}
			return nil
		})
	})
}
