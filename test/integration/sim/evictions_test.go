package sim

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/level"
)

type acquireFunc func(ctx context.Context, s *concurrency.Session, name string) (*concurrency.Held, error)

// kindsOfLocks has every way to acquire a lock in a session.
var kindsOfLocks = map[string]acquireFunc{
	"mutex": func(ctx context.Context, s *concurrency.Session, name string) (*concurrency.Held, error) {
		return s.Mutex(name).Lock(ctx)
	},
	"reentrant": func(ctx context.Context, s *concurrency.Session, name string) (*concurrency.Held, error) {
		return s.Mutex(name, concurrency.Reentrant("me")).Lock(ctx)
	},
	"reader": func(ctx context.Context, s *concurrency.Session, name string) (*concurrency.Held, error) {
		return s.RWMutex(name).RLock(ctx)
	},
	"semaphore": func(ctx context.Context, s *concurrency.Session, name string) (*concurrency.Held, error) {
		return s.Semaphore(name, 2).Acquire(ctx)
	},
	"election": func(ctx context.Context, s *concurrency.Session, name string) (*concurrency.Held, error) {
		leadership, err := s.Election(name).Campaign(ctx, nil)
		return leadership.Held, err
	},
}

// kindsOfEvictions has every way to take a lock from its holder.
var kindsOfEvictions = map[string]func(ctx context.Context, cl *client.Client, name string, token uint64) error{
	"all holders by force": func(ctx context.Context, cl *client.Client, name string, _ uint64) error {
		_, err := cl.ForceReleaseLock(ctx, name, 0 /* token */)
		return err
	},
	"token by force": func(ctx context.Context, cl *client.Client, name string, token uint64) error {
		_, err := cl.ForceReleaseLock(ctx, name, token)
		return err
	},
	"token": func(ctx context.Context, cl *client.Client, name string, token uint64) error {
		return cl.ReleaseLock(ctx, name, token)
	},
}

func isLostWithin(held *concurrency.Held, limit time.Duration) bool {
	select {
	case <-held.Lost():
		return true
	case <-time.After(limit):
		return false
	}
}

// withAndWithoutEvictionLevel runs a test before and after the upgrade to level.Evictions is finalized.
func withAndWithoutEvictionLevel(t *testing.T, test func(t *testing.T, c *Cluster, cl *client.Client, isFinalized bool)) {
	for _, featureLevel := range []uint32{level.Evictions - 1, level.Evictions} {
		withSettledCluster(t, Config{Shards: 2, BootstrapLevel: &featureLevel}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
			test(t, c, cl, featureLevel == level.Evictions)
		})
	}
}

// TestEvictedHolderIsTold: Lost is closed by the next renewal, and Do is canceled immediately. The session keeps its keys and
// its other locks, even one with the same lease.
func TestEvictedHolderIsTold(t *testing.T) {
	const nextRenewal = concurrency.DefaultTTL/3 + 100*time.Millisecond
	withAndWithoutEvictionLevel(t, func(t *testing.T, _ *Cluster, cl *client.Client, _ bool) {
		ctx := t.Context()
		s, err := concurrency.NewSession(cl)
		noError(t, err)
		defer s.Close(ctx)
		other, err := kindsOfLocks["reentrant"](ctx, s, "{job}/other")
		noError(t, err)
		lease, err := s.Lease(ctx)
		noError(t, err)
		_, err = cl.Put(ctx, "key", nil, client.WithLease(lease))
		noError(t, err)

		for kind, acquire := range kindsOfLocks {
			for eviction, evict := range kindsOfEvictions {
				held, err := acquire(ctx, s, "{job}")
				noError(t, err)
				noError(t, evict(ctx, cl, "{job}", held.Token()))
				if !isLostWithin(held, nextRenewal) {
					t.Errorf("%s, release of %s: Lost is still open after the next renewal", kind, eviction)
				}
				if err := held.Unlock(ctx); !errors.Is(err, concurrency.ErrLockLost) {
					t.Errorf("%s, release of %s: Unlock returned %v, want ErrLockLost", kind, eviction, err)
				}

				held, err = acquire(ctx, s, "{job}")
				noError(t, err)
				err = held.Do(ctx, func(fnCtx context.Context, token uint64) error {
					noError(t, evict(ctx, cl, "{job}", token))
					if sleepFor(fnCtx, time.Second) || !isLostWithin(held, time.Millisecond) {
						t.Errorf("%s, release of %s: the context of Do or Lost is still open after a second", kind, eviction)
					}
					return nil
				})
				if !errors.Is(err, concurrency.ErrLockLost) {
					t.Errorf("%s, release of %s: Do returned %v, want ErrLockLost", kind, eviction, err)
				}
			}
		}

		if isLostWithin(other, 2*concurrency.DefaultTTL) {
			t.Errorf("another lock was lost too; the session's error is %v", s.Err())
		}
		noError(t, other.Unlock(ctx))
		_, err = cl.Get(ctx, "key")
		noError(t, err)
	})
}

// TestEvictedRenewalFails: after an eviction, a renewal of the lock over HTTP fails. So does one of the lease that came with the
// lock, once the upgrade is finalized. A lease that the holder has brought stays.
func TestEvictedRenewalFails(t *testing.T) {
	withAndWithoutEvictionLevel(t, func(t *testing.T, c *Cluster, cl *client.Client, isFinalized bool) {
		own := keyedRequest{line: "POST leases?ttl=1h&lock=job"}.want(t, c, "n1", http.StatusOK).field("lease")
		for eviction, evict := range kindsOfEvictions {
			for _, leaseParam := range []string{"ttl=30s", "lease=" + own} {
				grant := keyedRequest{line: "POST locks/job?" + leaseParam}.want(t, c, "n1", http.StatusOK)
				token, err := strconv.ParseUint(grant.field("token"), 10, 64)
				noError(t, err)
				keyedRequest{line: renewalLine(grant)}.want(t, c, "n2", http.StatusOK)
				noError(t, evict(t.Context(), cl, "job", token))

				lockStatus, leaseStatus := http.StatusConflict, http.StatusOK
				if grant.field("lease") != own && (isFinalized || eviction == "token") {
					lockStatus, leaseStatus = http.StatusNotFound, http.StatusNotFound
				}
				keyedRequest{line: renewalLine(grant)}.want(t, c, "n2", lockStatus)
				keyedRequest{line: "POST leases/" + grant.field("lease")}.want(t, c, "n2", leaseStatus)
			}
		}
	})
}
