package transport

import (
	"bytes"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestDisksAtTheSameTime: an entry takes the time of one disk and one round trip. The leader's
// disk and a follower's work at the same time.
func TestDisksAtTheSameTime(t *testing.T) {
	const disk = 50 * time.Millisecond
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		put := func() time.Duration {
			began := time.Now()
			if err := c.apply(ld, 1, []byte("x")); err != nil {
				t.Fatal(err)
			}
			return time.Since(began)
		}

		put() // then the leader knows where its followers' logs end
		for _, nd := range c.nodes {
			nd.groups[1].appendNs.Store(int64(disk))
		}
		for range 100 {
			if took := put(); took > disk+5*time.Millisecond {
				t.Fatalf("an entry took %v, a disk %v", took, disk)
			}
		}
	})
}

// TestEntryOfIdleLeader: an entry does not wait for a delayed heartbeat that replaces an append, whether the heartbeat
// was requested before the leader's write or during it. One follower is partitioned, so that the other one decides.
func TestEntryOfIdleLeader(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		ld := c.leader(1)
		c.isolate(m, c.others(ld.name)[0])
		// A heartbeat from before the short write outlasts it. During the long one, Raft requests another heartbeat.
		for _, disk := range []time.Duration{heartbeatDelay / 5, 2 * heartbeatDelay} {
			ld.groups[1].appendNs.Store(int64(disk))
			for range 100 {
				time.Sleep(time.Second)
				began := time.Now()
				if err := c.apply(ld, 1, []byte("x")); err != nil {
					t.Fatal(err)
				}
				if took := time.Since(began); took > disk+5*time.Millisecond {
					t.Fatalf("an entry took %v, the leader's disk %v", took, disk)
				}
			}
		}
	})
}

// TestEarlyOverBrokenLinks: entries that were sent early and got no response are sent again. None
// is applied twice, left out, or in another order.
func TestEarlyOverBrokenLinks(t *testing.T) {
	inVirtualTime(t, 3, 1, func(t *testing.T, m memoryNetwork, c *cluster) {
		for _, nd := range c.nodes {
			nd.groups[1].appendNs.Store(int64(3 * time.Millisecond))
		}

		ld := c.leader(1)
		for i := range 300 {
			if i%10 == 5 { // after some time, so at any point of an append
				time.AfterFunc(time.Duration(i)*20*time.Microsecond, func() { m.ResetConns(ld.name, c.others(ld.name)[i%2]) })
			}
			if err := c.apply(ld, 1, fmt.Appendf(nil, "entry %d", i)); err != nil {
				t.Fatal(err)
			}
		}

		want := ld.groups[1].fsm
		for _, nd := range c.nodes {
			got := nd.groups[1].fsm
			eventually(t, "replication", func() bool { return got.len() == 300 })
			for i := range got.entries {
				if !bytes.Equal(got.entries[i], fmt.Appendf(nil, "entry %d", i)) || want.len() != got.len() {
					t.Fatalf("%s has applied %q as entry %d of %d", nd.name, got.entries[i], i, got.len())
				}
			}
		}
	})
}

// TestOldestEntryIsLeftAlone: an idle leader does not read its oldest entry again and again, and
// can still cut its log.
func TestOldestEntryIsLeftAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, memoryNetwork{memnet.New()}, 3, 1, func(cfg *raft.Config) { cfg.TrailingLogs = 1 })
		ld := c.leader(1)
		r := ld.groups[1]
		for i := range 10 {
			if err := c.apply(ld, 1, []byte{byte(i)}); err != nil {
				t.Fatal(err)
			}
		}

		before := r.firstEntryReads.Load()
		time.Sleep(time.Minute)
		if reads := r.firstEntryReads.Load() - before; reads > 0 {
			t.Errorf("it was read %d times in a minute", reads)
		}

		if err := r.raft.Load().Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
		last, _ := r.logs.LastIndex()
		if first, _ := r.logs.FirstIndex(); first != last {
			t.Errorf("after a snapshot the log goes from %d to %d", first, last)
		}
	})
}
