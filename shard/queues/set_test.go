package queues

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// countingPermissions allow everything, and count how often a queue is considered for the ring.
type countingPermissions struct{ checks atomic.Int64 }

func (p *countingPermissions) MayConsume(queue.Prefix) bool {
	p.checks.Add(1)
	return true
}

func (*countingPermissions) KeyRanges(s queue.Selector) iter.Seq2[string, string] {
	return func(yield func(string, string) bool) {
		from := s.KeyPrefixes()[0]
		yield(from, string(slot.EndOfPrefix([]byte(from))))
	}
}

func tenantQueue(i int) queue.Prefix { return queue.PrefixOf(fmt.Sprintf("t/{%05d}", i)) }

// withSet runs a test on the queues under "t/". Its ring has space for about 150.
func withSet(t *testing.T, test func(*testing.T, *testReplica, *Set)) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		s := q.queues.OpenSet(Consumer{Selector: queue.Selector{NamePrefix: "t/"}, Permissions: new(countingPermissions)})
		defer s.Close()
		test(t, r, s)
	})
}

// fill pushes messages to the queues first to last.
func (r *testReplica) fill(t *testing.T, first, last, messages int) {
	g := new(logpb.Group)
	for i := first; i <= last; i++ {
		for n := range messages {
			put := &logpb.Put{Key: []byte(tenantQueue(i).Key(queue.Waiting, queue.Position(0, 1, uint64(n)))), Value: queue.Encode(0, nil)}
			g.Commands = append(g.Commands, &logpb.Command{Op: &logpb.Command_Put{Put: put}})
		}
	}
	if _, err := r.Propose(t.Context(), g, 0 /* above */); err != nil {
		t.Fatal(err)
	}
}

// takeFromSet returns the queue of each message that a take has moved.
func takeFromSet(t *testing.T, s *Set, count int) (from []queue.Prefix) {
	t.Helper()
	op := &logpb.Take{Slot: new(uint32(0)), Timer: &logpb.KeyTTL{TtlMs: 1000}}
	take, err := s.Reserve(t.Context(), op, count)
	if err != nil {
		t.Fatal(err)
	}
	out, err := take.Execute(t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Take{Take: op}}}})
	if err != nil {
		t.Fatal(err)
	}
	for i, moved := range out.RangeCounts {
		from = append(from, slices.Repeat([]queue.Prefix{queue.Prefix(op.Parts[i].Prefix)}, int(moved))...)
	}
	return from
}

// startSetWaiters is startWaiters for a set.
func startSetWaiters(ctx context.Context, t *testing.T, s *Set, n int) *atomic.Int64 {
	count := new(atomic.Int64)
	for range n {
		w := s.Join()
		go func() {
			defer w.Leave()
			for ctx.Err() == nil {
				found, err := s.Find(ctx)
				if err != nil && ctx.Err() == nil {
					t.Error(err)
				}
				if found != "" {
					count.Add(1)
					return
				}
				select {
				case <-w.Signal():
				case <-ctx.Done():
				}
			}
		}()
	}
	synctest.Wait()
	time.Sleep(2 * signalInterval)
	return count
}

// TestSetTakesTurns: each queue gets a turn before any gets a second, and a large take is not left short.
func TestSetTakesTurns(t *testing.T) {
	withSet(t, func(t *testing.T, r *testReplica, s *Set) {
		r.fill(t, 0, 0, 100)
		r.fill(t, 1, 9, 2)
		for round := range 2 {
			served := slices.Concat(takeFromSet(t, s, 1), takeFromSet(t, s, 4), takeFromSet(t, s, 5))
			slices.Sort(served)
			if got := len(slices.Compact(served)); got != 10 {
				t.Fatalf("round %d has served %d queues, want all 10", round, got)
			}
		}

		r.fill(t, 10, 10, 1)
		if got := takeFromSet(t, s, 50); len(got) != 50 || !slices.Contains(got, tenantQueue(10)) {
			t.Errorf("got messages from %v, want 50, and one from the new queue", got)
		}
	})
}

// TestSetOverflow: with more queues than the ring has space for, its memory stays bounded, all have turns, and each message costs the same.
func TestSetOverflow(t *testing.T) {
	for _, tenants := range []int{50, 500, 2000} {
		withSet(t, func(t *testing.T, r *testReplica, s *Set) {
			const messages = 4
			r.fill(t, 1, tenants, messages)
			all, checks := &s.queues.sets, &s.consumer.Permissions.(*countingPermissions).checks
			checks.Store(0)

			served, total := make(map[queue.Prefix]int), 0
			for from := takeFromSet(t, s, 10); len(from) > 0; from = takeFromSet(t, s, 10) {
				total += len(from)
				for _, p := range from {
					served[p]++
				}
				if limit := all.maxBytes + (scanPageKeys+1)*(entryBytes+len(from[0])); all.ringBytes > limit {
					t.Fatalf("%d queues: the ring has %d bytes, want at most %d", tenants, all.ringBytes, limit)
				}
				if total >= 2*tenants && len(served) < tenants {
					t.Fatalf("%d queues: only %d have had a turn after %d messages", tenants, len(served), total)
				}
			}
			if total != messages*tenants {
				t.Errorf("%d queues: got %d messages, want %d", tenants, total, messages*tenants)
			}
			if got := checks.Load(); got > int64(3*total) {
				t.Errorf("%d queues: they were looked up %d times for %d messages, want at most 3 times for each", tenants, got, total)
			}
		})
	}
}

// TestIdleSet: queues with delayed messages cost one clock check per second. A jump of the clock wakes a consumer for each, also if their
// alarms have found no space.
func TestIdleSet(t *testing.T) {
	const idleSeconds = 60
	for _, tenants := range []int{100, 1000} {
		withSet(t, func(t *testing.T, r *testReplica, s *Set) {
			var reads, jump atomic.Int64
			s.queues.now = func() uint64 {
				reads.Add(1)
				return revision.FromTime(r.now.Add(time.Duration(jump.Load())))
			}
			for i := range tenants {
				r.pushDueAt(t, tenantQueue(i), r.now.Add(10*time.Minute))
			}
			woken := startSetWaiters(t.Context(), t, s, 1)

			reads.Store(0)
			time.Sleep(idleSeconds * time.Second)
			if got := reads.Load(); got > idleSeconds {
				t.Errorf("%d idle queues read the clock %d times in %d s, want at most once per second", tenants, got, idleSeconds)
			}
			wantWoken(t, woken, 0)

			jump.Store(int64(10 * time.Minute))
			time.Sleep(clockCheckInterval)
			wantWoken(t, woken, 1)
			total := 0
			for from := takeFromSet(t, s, 100); len(from) > 0; from = takeFromSet(t, s, 100) {
				total += len(from)
			}
			if total != tenants {
				t.Errorf("got %d due messages, want %d", total, tenants)
			}
		})
	}
}

// TestSetWakesOne: a message wakes one consumer, and soon gets past any number of lost ones.
func TestSetWakesOne(t *testing.T) {
	withSet(t, func(t *testing.T, r *testReplica, s *Set) {
		lost, live := startSetWaiters(t.Context(), t, s, 1000), startSetWaiters(t.Context(), t, s, 1)
		r.fill(t, 0, 0, 1)
		wantWoken(t, lost, 1)
		takeFromSet(t, s, 1)
		time.Sleep(time.Minute)
		wantWoken(t, lost, 1)

		r.fill(t, 1, 1, 1)
		time.Sleep(11 * signalInterval)
		wantWoken(t, live, 1)
	})
}

// TestLockedQueueIsRetried: a queue that a transaction locks wakes no consumer, until that aborts.
func TestLockedQueueIsRetried(t *testing.T) {
	withSet(t, func(t *testing.T, r *testReplica, s *Set) {
		r.fill(t, 0, 0, 1)
		r.locked.Store(true)
		woken := startSetWaiters(t.Context(), t, s, 1)
		time.Sleep(time.Minute)
		wantWoken(t, woken, 0)

		r.locked.Store(false)
		time.Sleep(roundLength)
		wantWoken(t, woken, 1)
	})
}

// TestLockedSlotIsRetried: a message that has timed out keeps its slot under a limit while a transaction locks it, and wakes a consumer
// once that aborts.
func TestLockedSlotIsRetried(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		s := q.queues.OpenSet(Consumer{Selector: queue.Selector{Only: jobs}, MaxInFlight: 1, Permissions: new(countingPermissions)})
		defer s.Close()
		r.push(t, 0)
		r.push(t, 1)
		wantTake(t, q, "0")
		r.locked.Store(true)
		r.expireDelivery(t, 0)
		if found, err := q.HasMessages(t.Context(), 1); found || err != nil {
			t.Errorf("got %v and %v, want no message for a take", found, err)
		}
		woken := startSetWaiters(t.Context(), t, s, 1)
		time.Sleep(time.Minute)
		wantWoken(t, woken, 0)

		r.locked.Store(false)
		time.Sleep(roundLength)
		wantWoken(t, woken, 1)
	})
}

// TestSetFindsUntrackedTimeouts: a set delivers all messages that have timed out, even if their queue tracks fewer and gets no further write.
func TestSetFindsUntrackedTimeouts(t *testing.T) {
	const backlog = 20
	withSet(t, func(t *testing.T, r *testReplica, s *Set) {
		r.fill(t, 0, 0, backlog)
		takeFromSet(t, s, backlog)
		for i := range backlog {
			r.expire(t, []byte(tenantQueue(0).Key(queue.Timers, queue.OwnBucket(queue.Position(0, 1, uint64(i))+".1"))))
		}

		delivered := 0
		for range backlog {
			delivered += len(takeFromSet(t, s, backlog))
		}
		if delivered != backlog {
			t.Errorf("%d messages were delivered again, want %d", delivered, backlog)
		}
	})
}

// TestUnusedSetsAreDropped: sets that no consumer uses are bounded in number and in time, and leave nothing behind.
func TestUnusedSetsAreDropped(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		qs, permissions := q.queues, new(countingPermissions)
		for i := range 2 * maxUnusedSets {
			qs.OpenSet(Consumer{Selector: queue.Selector{NamePrefix: fmt.Sprint("other", i)}, Permissions: permissions}).Close()
		}
		r.fill(t, 0, 9, 1)
		r.pushDueAt(t, tenantQueue(10), r.now.Add(time.Minute))
		s := qs.OpenSet(Consumer{Selector: queue.Selector{NamePrefix: "t/"}, Permissions: permissions})
		takeFromSet(t, s, 100)
		s.Close()
		if got := len(qs.sets.byConsumer); got != maxUnusedSets {
			t.Errorf("got %d sets, want %d", got, maxUnusedSets)
		}

		time.Sleep((maxIdleSweeps + 1) * sweepInterval)
		qs.mu.Lock()
		defer qs.mu.Unlock()
		all := &qs.sets
		if left := []int{len(all.byConsumer), len(all.byKeyPrefix), len(all.lengths), all.ringBytes, all.alarmBytes, len(qs.alarms.pending)}; slices.Max(left) > 0 {
			t.Errorf("got %v sets, prefixes, lengths, bytes of rings, bytes of alarms and alarms, want none", left)
		}
	})
}
