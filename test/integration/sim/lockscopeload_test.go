package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
)

// fencedLoad increments a counter on shard 1 under a semaphore on shard 2, until that is lost.
type fencedLoad struct {
	lock, counter    string
	grant            client.LockGrant
	writers          sync.WaitGroup
	applied, unknown atomic.Int64
}

func joinSemaphore(ctx context.Context, cl *client.Client, name string, ttl time.Duration) (client.LockGrant, error) {
	return cl.AcquireLock(ctx, name, client.LockRequest{TTL: ttl, Shared: true, Limit: 10})
}

// startFencedLoad starts batched and unary writers, of which some cancel their requests at any step.
func startFencedLoad(t *testing.T, c *Cluster, cl *client.Client, m *client.Map, name string, ttl time.Duration) *fencedLoad {
	l := &fencedLoad{lock: tagOnShard(m, 2) + "lock", counter: tagOnShard(m, 1) + name}
	var err error
	l.grant, err = joinSemaphore(t.Context(), cl, l.lock, ttl)
	noError(t, err)
	scoped := client.WithFences(t.Context(), client.ClusterFence{Fence: client.Fence{Lock: l.lock, Token: l.grant.Token}})

	clients := []*client.Client{c.Connect(name+"-batched", client.Config{}), c.Connect(name+"-unary", client.Config{Unary: true})}
	for i := range 12 {
		l.writers.Go(func() {
			for scoped.Err() == nil {
				cancels, timeout := i >= 8, time.Minute
				if cancels {
					timeout = time.Millisecond + rand.N(150*time.Millisecond)
				}
				ctx, cancel := context.WithTimeout(scoped, timeout)
				_, err := clients[i%2].Increment(ctx, l.counter, 1)
				cancel()

				switch {
				case err == nil:
					l.applied.Add(1)
				case errors.Is(err, client.ErrOutcomeUnknown):
					l.unknown.Add(1)
				case errors.Is(err, client.ErrFenced):
					return
				}
				if err != nil && !cancels {
					t.Errorf("a writer got %v, want success or ErrFenced", err)
					return
				}
				if err != nil {
					time.Sleep(timeout)
				}
			}
		})
	}
	return l
}

// expectFinal checks that the counter, right after the end of the lock, has the acknowledged writes and never changes again.
func (l *fencedLoad) expectFinal(t *testing.T, cl *client.Client) {
	t.Helper()
	atEnd, err := cl.Get(t.Context(), l.counter)
	noError(t, err)
	l.writers.Wait()
	time.Sleep(5 * time.Second)
	later, err := cl.Get(t.Context(), l.counter)
	noError(t, err)

	if later.Version != atEnd.Version {
		t.Errorf("%s had %d writes at the end of its lock, and %d later", l.counter, atEnd.Version, later.Version)
	}
	if got, least := int64(later.Version), l.applied.Load(); got < least || got > least+l.unknown.Load() {
		t.Errorf("%s has %d writes, want %d and up to %d more", l.counter, got, least, l.unknown.Load())
	}
}

// TestFencedLoadMeetsEvents: busy holders of a semaphore starve neither an expiry, nor other holders, nor a slot move, and none starves
// them. No write outlives its lock, and no intent remains.
func TestFencedLoadMeetsEvents(t *testing.T) {
	type scene struct {
		*Cluster
		t  *testing.T
		cl *client.Client
	}
	removeShard := func(id uint32, remaining ...uint32) func(scene) {
		return func(s scene) {
			_, _, err := s.cl.Admin().Reshard(s.t.Context(), client.ShardChange{Remove: []uint32{id}}, false /* dryRun */)
			noError(s.t, err)
			noError(s.t, check.AwaitShards(timeoutContext(s.t, time.Minute), s.cl, remaining...))
		}
	}
	crashLeader := func(id int) func(scene) {
		return func(s scene) {
			leader := s.leaderOfShard(id)
			s.Crash(leader)
			time.Sleep(3 * time.Second)
			s.StartNode(leader)
		}
	}
	for name, event := range map[string]func(scene){
		"the key moves":          removeShard(1, 2, 3),
		"the lock moves":         removeShard(2, 1, 3),
		"the key's leader dies":  crashLeader(1),
		"the lock's leader dies": crashLeader(2),
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Shards: 3, Latency: 10 * time.Millisecond, SyncDelay: 5 * time.Millisecond}
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
				const ttl = 2 * time.Second
				steady := startFencedLoad(t, c, cl, m, "steady", time.Hour)
				expiring := startFencedLoad(t, c, cl, m, "expiring", ttl)
				noError(t, cl.AwaitLockEnd(timeoutContext(t, ttl+time.Second), expiring.lock, expiring.grant.Token))
				expiring.expectFinal(t, cl)

				// Other holders come and go without a pause.
				churning, stopChurn := context.WithCancel(t.Context())
				var churn sync.WaitGroup
				var releases atomic.Int64
				for range 4 {
					churn.Go(func() {
						for churning.Err() == nil {
							grant, err := joinSemaphore(churning, cl, steady.lock, time.Minute)
							if err == nil && cl.ReleaseLock(churning, steady.lock, grant.Token) == nil {
								releases.Add(1)
							}
						}
					})
				}
				before := steady.applied.Load()
				time.Sleep(3 * time.Second)
				writes := steady.applied.Load() - before
				if writes < 8*3 || releases.Load() < 4*3 {
					t.Errorf("got %d writes and %d releases in 3s, want at least one a second for each client", writes, releases.Load())
				}

				event(scene{c, t, cl})
				stopChurn()
				churn.Wait()
				noError(t, cl.ReleaseLock(timeoutContext(t, 5*time.Second), steady.lock, steady.grant.Token))
				steady.expectFinal(t, cl)
				awaitNoTxns(t, cl, time.Now())
			})
		})
	}
}
