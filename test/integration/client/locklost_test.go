package client_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestOneLockReleasedByOthers: a session holds three locks, and another client releases two of them with their tokens.
// The session reports that these are lost, and keeps the third one.
func TestOneLockReleasedByOthers(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		const ttl = 3 * time.Second
		s, done := newSession(t, c, "a", concurrency.TTL(ttl))
		defer done()
		other, doneOther := newSession(t, c, "b", concurrency.TTL(ttl))
		defer doneOther()

		lock := func(name string) *concurrency.Held {
			h, err := s.Mutex(name).Lock(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			return h
		}
		isLost := func(h *concurrency.Held) bool {
			select {
			case <-h.Lost():
				return true
			default:
				return false
			}
		}

		unlocked := lock("unlocked")
		if err := unlocked.Unlock(t.Context()); err != nil {
			t.Fatal(err)
		}

		released, kept := lock("released"), lock("kept")
		releaseLock(t, other.Client(), "released", released.Token())
		err := s.Mutex("working").Do(t.Context(), func(ctx context.Context, token uint64) error {
			releaseLock(t, other.Client(), "working", token)
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(ttl):
				return errors.New("the context did not end")
			}
		})
		if !errors.Is(err, concurrency.ErrLockLost) {
			t.Errorf("do, while others release the lock: %v", err)
		}

		time.Sleep(5 * ttl) // many renewals
		if s.Err() != nil || isLost(kept) || !isLost(released) {
			t.Errorf("session: %v; the kept lock is lost: %v; the released lock is lost: %v", s.Err(), isLost(kept), isLost(released))
		}
		expectQueue(t, other.Client(), "kept", []string{lockHolder(t, other.Client(), "kept")}, nil)
		if err := released.Unlock(t.Context()); !errors.Is(err, concurrency.ErrLockLost) {
			t.Errorf("unlock after others have released the lock: %v", err)
		}

		next := lock("released")
		if isLost(next) {
			t.Error("a lock that was acquired again is lost immediately")
		}
		for _, h := range []*concurrency.Held{next, kept} {
			if err := h.Unlock(t.Context()); err != nil {
				t.Errorf("unlock %s: %v", h.Name(), err)
			}
			if isLost(h) {
				t.Errorf("lock %s is lost after it was unlocked", h.Name())
			}
		}

		if err := s.Close(t.Context()); err != nil || !isLost(kept) || !isLost(unlocked) {
			t.Errorf("after the end of the session, some locks are not lost: %v", err)
		}
	})
}
