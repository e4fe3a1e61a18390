package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestClosedRevisionOutlivesTheLeader: writes after a revision was closed get higher ones, even if the closed revision
// is ahead of every clock and the next leader only has it from the log.
func TestClosedRevisionOutlivesTheLeader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("before"))
		old := c.leader(1)
		closedRev, err := old.CloseRevision(t.Context(), c.nodes[old.Member().Node].Clock().Now()+revision.FromDuration(3*time.Second), nil)
		if err != nil {
			t.Fatal(err)
		}

		// The next leader only has it from the log.
		c.crashMachine(net, old.Member().Node)
		c.awaitNewLeader(1, old.Member().Node)
		if rev := c.put(1, key, []byte("next leader")).Revision; rev <= closedRev {
			t.Errorf("written by the next leader at %d, pinned at %d", rev, closedRev)
		}
		if v, ok, err := c.leader(1).Store().Get(t.Context(), key, closedRev); err != nil || !ok || string(v.Value) != "before" {
			t.Errorf("at %d: %q, %v, %v", closedRev, v.Value, ok, err)
		}

		r := c.leader(1)
		closedRev, err = r.CloseRevision(t.Context(), c.nodes[r.Member().Node].Clock().Now()+revision.FromDuration(3*time.Second), nil)
		if err != nil {
			t.Fatal(err)
		}
		if rev := c.put(1, key, []byte("same leader")).Revision; rev <= closedRev {
			t.Errorf("written at %d, pinned at %d", rev, closedRev)
		}
	})
}

// TestIdleShardWritesNothing: closing a revision only needs an entry if the revision is above the closed one in the
// replicated state.
func TestIdleShardWritesNothing(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred

		r := c.leader(1)
		before := r.Group().Status().LastIndex
		for range 100 { // takes one second
			if _, err := r.CloseRevision(t.Context(), 0, nil); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond)
		}
		if n := r.Group().Status().LastIndex - before; n > 3 {
			t.Errorf("%d entries for the pins of a second", n)
		}

		before = r.Group().Status().LastIndex
		time.Sleep(time.Minute)
		if n := r.Group().Status().LastIndex - before; n != 0 {
			t.Errorf("%d entries of an idle shard", n)
		}
	})
}

// TestClosedRevisionReadsRepeat: a read at a closed revision always returns the same, whatever happens to leaders and
// to the entries in flight. The next leader may still commit an entry that a deposed leader has given up.
func TestClosedRevisionReadsRepeat(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()

		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		var mu sync.Mutex
		type pinned struct {
			rev uint64
			key string // empty: all keys
		}
		read := make(map[pinned]string)

		for i := range 3 {
			wg.Go(func() { // writers
				for n := 0; ctx.Err() == nil; n++ {
					for _, name := range c.names {
						r, _ := c.nodes[name].Replica(1)
						ctx, cancel := context.WithTimeout(ctx, time.Second)
						_, _ = r.Propose(ctx, newPutGroup(c.keyInShard(1, i), fmt.Appendf(nil, "%d", n)))
						cancel()
					}
					time.Sleep(20 * time.Millisecond)
				}
			})
		}

		for _, name := range c.names {
			wg.Go(func() { // a reader at each node
				r, _ := c.nodes[name].Replica(1)
				for n := 0; ctx.Err() == nil; n++ {
					var key []byte
					var accesses []conflict.Access
					if n%2 == 1 { // it only waits for entries that may write its key
						key = c.keyInShard(1, n/2%3)
						accesses = []conflict.Access{conflict.Key(key, false)}
					}

					ctx, cancel := context.WithTimeout(ctx, time.Second)
					closedRev, err := r.CloseRevision(ctx, 0, accesses)
					cancel()
					if err == nil {
						mu.Lock()
						read[pinned{closedRev, string(key)}] = versionsAt(t, r, closedRev, key)
						mu.Unlock()
					}
					time.Sleep(20 * time.Millisecond)
				}
			})
		}

		for _, fault := range append(random.Perm(4), random.Perm(4)...) {
			time.Sleep(time.Duration(random.IntN(2000)) * time.Millisecond)
			victim := c.names[random.IntN(len(c.names))]
			switch fault {
			case 0:
				net.Partition([]string{victim}, c.otherNodes(victim))
			case 1:
				net.Block(victim, c.otherNodes(victim)[random.IntN(2)])
			case 2: // this leader waits for its disk, and does not notice that another node leads
				victim = c.leader(1).Member().Node
				disks[victim].SetSyncDelay(3 * time.Second)
				net.Partition([]string{victim}, c.otherNodes(victim))
			default: // the entry is committed, but this leader does not find out
				victim = c.leader(1).Member().Node
				for _, other := range c.otherNodes(victim) {
					net.Block(other, victim)
				}
			}
			time.Sleep(time.Duration(random.IntN(2000)) * time.Millisecond)
			net.Heal()
			disks[victim].SetSyncDelay(0)
		}

		cancel()
		wg.Wait()
		c.put(1, c.keyInShard(1, 0), []byte("end"))
		var r *Replica
		c.waitUntil(20*time.Second, func() error { // the leadership may still move, because a disk was slow
			r = c.leader(1)
			return r.Linearize(t.Context())
		})

		for p, want := range read {
			if got := versionsAt(t, r, p.rev, []byte(p.key)); got != want {
				t.Errorf("at %d: %q, and then %q", p.rev, want, got)
			}
		}
		t.Logf("%d pins", len(read))
	})
}

// versionsAt returns what a replica has of a key at a revision; nil: of all keys.
func versionsAt(t *testing.T, r *Replica, rev uint64, key []byte) string {
	t.Helper()
	page, err := r.Store().Range(context.Background(), store.RangeOptions{Revision: rev})
	if err != nil {
		t.Error(err)
		return ""
	}
	var out strings.Builder
	for _, v := range page.Versions {
		if len(key) == 0 || bytes.Equal(v.Key, key) {
			fmt.Fprintf(&out, "%s=%s@%d ", v.Key, v.Value, v.ModRevision)
		}
	}
	return out.String()
}

// TestWritesWaitForClientLatches: writes to keys that a reader has latched wait, but not for ever, and in the order of their
// age. Writes to other keys do not wait.
func TestWritesWaitForClientLatches(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()

		const most = 50 * time.Millisecond
		r := c.leader(1)
		key := c.keyInShard(1, 0)
		other := c.keyInShard(1, 1)
		began := time.Now()
		var mu sync.Mutex // guards the map took
		took := make(map[string]time.Duration)
		var wg sync.WaitGroup

		later := func(after time.Duration, name string, f func() error) {
			wg.Go(func() {
				time.Sleep(after)
				if err := f(); err != nil {
					t.Error(err)
				}
				mu.Lock()
				defer mu.Unlock()
				took[name] = time.Since(began)
			})
		}

		write := func(key []byte) func() error {
			return func() error {
				g := newPutGroup(key, nil)
				if out, err := r.Propose(t.Context(), g); err != nil || out[0].Code != fsm.Blocked {
					return err
				}
				_, err := r.ProposeInTurn(t.Context(), g, 0)
				return err
			}
		}

		leader, _ := r.Leader()
		latchKey := func(number uint64, patient bool) func() error {
			return func() error {
				_, err := r.LatchKeys(t.Context(), replica.ClientLatch{
					ID:          number,
					Age:         fsm.Age{Revision: c.nodes[leader].Clock().Now()},
					Accesses:    []conflict.Access{conflict.Key(key, false)},
					AlwaysWaits: patient,
					Duration:    most,
				})
				return err
			}
		}

		later(0, "first", latchKey(1, false))
		later(10*time.Millisecond, "second", latchKey(2, false)) // readers do not exclude each other
		later(20*time.Millisecond, "other key", write(other))
		later(20*time.Millisecond, "write", write(key))
		later(40*time.Millisecond, "third", latchKey(3, true)) // behind the write
		time.AfterFunc(45*time.Millisecond, func() { r.ReleaseLatch(2) })
		later(52*time.Millisecond, "last write", write(key))
		wg.Wait()

		const soon = 8 * time.Millisecond
		for name, want := range map[string]time.Duration{
			"first": 0, "second": 10 * time.Millisecond, "other key": 20 * time.Millisecond,
			"write": most, "third": most, "last write": 2 * most,
		} {
			if took[name] < want || took[name] > want+soon {
				t.Errorf("%s: after %v, want %v", name, took[name], want)
			}
		}
		if total, waiting := r.Leadership().Latches.Len(); total != 0 || waiting != 0 {
			t.Errorf("%d latches are left, %d of which wait", total, waiting)
		}
	})
}

// TestClosedRevisionsOfAnIdleShard: in an idle shard, entries that only close revisions drop neither history nor the
// outcomes of earlier writes.
func TestClosedRevisionsOfAnIdleShard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
		key := c.keyInShard(1, 0)
		written := c.put(1, key, []byte("v")).Revision
		r := c.leader(1)

		for range 24 {
			time.Sleep(30 * time.Second)
			if _, err := r.CloseRevision(t.Context(), 0, nil); err != nil {
				t.Fatal(err)
			}
		}

		if state := r.Store().State(); state.CompactedRevision > written || state.DedupeFloor > written {
			t.Errorf("written at %d; history since %d, writes known since %d", written, state.CompactedRevision, state.DedupeFloor)
		}
		if page, err := r.Store().Range(t.Context(), store.RangeOptions{}); err != nil || len(page.Versions) != 1 {
			t.Errorf("%d keys, %v", len(page.Versions), err)
		}
	})
}

// TestClosedRevisionOfADeposedLeader: a deposed leader cannot commit the entry that closes a revision, or drops history. A
// caller that waits for it soon gets a NotLeaderError, even if Raft waits for its disk and does not notice the next leader.
func TestClosedRevisionOfADeposedLeader(t *testing.T) {
	for _, syncDelay := range []time.Duration{0, 8 * time.Second} {
		inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
			const queueBytes = 16 << 20
			disks := c.useTestDisks()
			c.start()
			c.awaitReady()
			written := c.put(1, c.keyInShard(1, 0), nil).Revision
			old := c.leader(1)
			node := old.Member().Node

			disks[node].SetSyncDelay(syncDelay)
			net.Partition([]string{node}, c.otherNodes(node))
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()

			// Raft waits for the disk only when the log's queue is full. These entries are never committed.
			for range 2 {
				raftOf(old.Group()).Apply(make([]byte, queueBytes/2), 0)
				synctest.Wait()
			}

			began := time.Now()
			var wg sync.WaitGroup
			for name, wait := range map[string]func() (uint64, error){
				"CloseRevision": func() (uint64, error) { return old.CloseRevision(ctx, 0, nil) },
				"Compact":       func() (uint64, error) { return old.Compact(ctx, written) },
			} {
				wg.Go(func() {
					_, err := wait()
					var notLeader *NotLeaderError
					if took := time.Since(began); !errors.As(err, &notLeader) || took > 2*time.Second {
						t.Errorf("with syncs of %v, %s returns %v after %v", syncDelay, name, err, took)
					}
				})
			}
			wg.Wait()

			disks[node].SetSyncDelay(0)
			time.Sleep(syncDelay)
		})
	}
}
