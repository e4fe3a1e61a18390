package client_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestUnlockTwice: unlocking a released lock again does nothing, even if it has another holder by now or the session is
// closed. Unlocking a lost lock always returns ErrLockLost.
func TestUnlockTwice(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		other, otherDone := newSession(t, c, "b")
		defer otherDone()

		h, err := s.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		lost, err := s.Mutex("n").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := other.Client().ForceReleaseLock(t.Context(), "n", 0); err != nil {
			t.Fatal(err)
		}

		unlockTwice := func(phase string) {
			t.Helper()
			for range 2 {
				if err := h.Unlock(t.Context()); err != nil {
					t.Errorf("%s, unlock of a released lock: %v", phase, err)
				}
				if err := lost.Unlock(t.Context()); !errors.Is(err, concurrency.ErrLockLost) {
					t.Errorf("%s, unlock of a lost lock: %v", phase, err)
				}
			}
		}

		unlockTwice("at once")
		if _, err := other.Mutex("m").TryLock(t.Context()); err != nil {
			t.Fatal(err)
		}
		unlockTwice("while another session holds the lock")
		if _, err := other.Mutex("m").TryLock(t.Context()); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("try of a lock that is held: %v", err)
		}

		done()
		unlockTwice("after the session was closed")
	})
}

// TestRetryUnlock: an Unlock that has timed out can be repeated.
func TestRetryUnlock(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a", concurrency.TTL(time.Minute))
		defer done()
		h, err := s.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		c.Net.Partition([]string{"a"}, c.Names())
		if err := h.Unlock(timeoutContext(t, time.Second)); err == nil {
			t.Error("unlocked while partitioned")
		}
		c.Net.Heal()
		if err := h.Unlock(timeoutContext(t, 20*time.Second)); err != nil {
			t.Errorf("unlocked again: %v", err)
		}
	})
}

// TestUpgradeSharedLock: an owner that holds a lock shared gets an error immediately if it wants to write, and can lock it
// after unlocking. An owner that holds the lock exclusively can also get it shared.
func TestUpgradeSharedLock(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		m := s.RWMutex("m", concurrency.Reentrant("me"))
		reads, err := m.RLock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		began := time.Now()
		if _, err := m.Lock(timeoutContext(t, time.Minute)); !errors.Is(err, concurrency.ErrShared) || time.Since(began) > time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}

		if err := reads.Unlock(t.Context()); err != nil {
			t.Fatal(err)
		}
		writes, err := m.Lock(timeoutContext(t, time.Minute))
		if err != nil {
			t.Fatalf("lock after releasing the shared lock: %v", err)
		}
		reads, err = m.RLock(timeoutContext(t, time.Minute))
		if err != nil {
			t.Fatalf("shared lock while holding it alone: %v", err)
		}
		relocked, err := m.Lock(timeoutContext(t, time.Minute))
		if err != nil {
			t.Fatalf("lock again: %v", err)
		}

		for _, h := range []*concurrency.Held{writes, reads, relocked} {
			if err := h.Unlock(t.Context()); err != nil {
				t.Error(err)
			}
		}
	})
}
