package leases

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/slot"
)

// emptyState is the state of a shard that owns all slots, and has no leases or locks.
type emptyState struct{}

func (emptyState) Leases() *lock.Leases       { return lock.NewLeases(nil, nil) }
func (emptyState) Locks() *lock.Locks         { return new(lock.Locks) }
func (emptyState) Slots() (*slot.Set, uint64) { return slot.FullSet(), 0 }

// newTestTimers returns the timers of a leader, and a function that runs their clock for a time and returns the leases
// that have expired.
func newTestTimers() (k *timers, run func(time.Duration) []uint64) {
	k = newTimers(emptyState{})
	k.startAll(1)
	return k, func(d time.Duration) (ended []uint64) {
		for end := time.Now().Add(d); time.Now().Before(end); {
			time.Sleep(tickInterval)
			k.advanceClock()
			ids, _ := k.takeExpired(maxEndsPerCommand)
			ended = append(ended, ids...)
		}
		return ended
	}
}

// TestLeaseClock: leases expire by the leader's clock, which stops while the process is
// paused. A renewed lease has its full TTL again; a lease whose end was proposed cannot be
// renewed. If the end of a lease cannot be proposed, retry must restart the clock, even without other leases.
func TestLeaseClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, run := newTestTimers()
		k.onGrant(lock.LeaseInfo{ID: 1, TTLMs: 2000})
		k.onGrant(lock.LeaseInfo{ID: 2, TTLMs: 2000})
		if ended := run(1500 * time.Millisecond); len(ended) > 0 {
			t.Fatalf("leases %d ended early", ended)
		}

		time.Sleep(time.Hour) // the process is paused
		if left := k.timeLeft(1); left < 380*time.Millisecond-maxTickDelay {
			t.Fatalf("after a pause lease 1 has %v left", left)
		}
		if ended := run(300 * time.Millisecond); len(ended) > 0 {
			t.Fatalf("a pause has ended leases %d", ended)
		}

		k.renew([]uint64{1})
		if ended := run(300 * time.Millisecond); len(ended) != 1 || ended[0] != 2 {
			t.Fatalf("ended %d, want lease 2", ended)
		}
		k.renew([]uint64{2}) // too late
		if ended := run(2 * time.Second); len(ended) != 1 || ended[0] != 1 {
			t.Fatalf("ended %d, want lease 1", ended)
		}
		if k.keepTicking() {
			t.Error("the clock is wanted while the ends of all leases are proposed")
		}

		k.retryExpired([]uint64{1, 2}) // the proposals have failed
		select {
		case <-k.wake:
		default:
			t.Error("the clock has stopped, and nothing wakes it")
		}
		if ended := run(tickInterval); len(ended) != 2 {
			t.Fatalf("ended %d, want both again", ended)
		}

		k.onEnd(1)
		k.onEnd(2)
		k.retryExpired([]uint64{1, 2})
		if ended := run(10 * time.Second); len(ended) > 0 || k.keepTicking() {
			t.Fatalf("ended %d again", ended)
		}
	})
}

// TestSecondLockDelay: the end of a delay does not end the next one of the same lock.
func TestSecondLockDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, run := newTestTimers()
		first, second := lock.Delay{Name: "m", SinceRevision: 5, DurationMs: 1000}, lock.Delay{Name: "m", SinceRevision: 9, DurationMs: 2000}
		k.onDelay(first)
		run(900 * time.Millisecond)
		if len(k.elapsedDelays()) > 0 {
			t.Fatal("a delay is over early")
		}
		run(200 * time.Millisecond)
		if !slices.Equal(k.elapsedDelays(), []lock.Delay{first}) {
			t.Fatalf("over are %+v", k.elapsedDelays())
		}

		k.onDelay(second)
		k.removeDelays([]lock.Delay{first})
		run(1900 * time.Millisecond)
		if len(k.elapsedDelays()) > 0 {
			t.Fatal("the second delay is over early")
		}
		run(200 * time.Millisecond)
		if !slices.Equal(k.elapsedDelays(), []lock.Delay{second}) {
			t.Fatalf("then over are %+v", k.elapsedDelays())
		}

		k.removeDelays([]lock.Delay{second})
		if k.keepTicking() {
			t.Error("the clock is wanted without anything to count")
		}
	})
}
