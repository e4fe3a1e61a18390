package sim

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// recipeWork is how long a client of TestRecipeCostPerOperation holds what it has acquired.
const recipeWork = 5 * time.Millisecond

// recipeRound is one use of a recipe by each of n separate clients at once.
type recipeRound struct {
	name  string
	n     int
	admin *concurrency.Session // belongs to none of the clients
}

// scaledRecipe is a recipe whose cost is measured.
type scaledRecipe struct {
	name string
	// use is one operation of one client.
	use func(ctx context.Context, r recipeRound, s *concurrency.Session) error
	// lead, if set, starts before the clients. It calls release once they may begin.
	lead func(ctx context.Context, r recipeRound, release func()) error
}

func recipeJob(context.Context, uint64) error {
	time.Sleep(recipeWork)
	return nil
}

func holdBriefly(ctx context.Context, acquire func(context.Context) (*concurrency.Held, error)) error {
	held, err := acquire(ctx)
	if err != nil {
		return err
	}
	return held.Do(ctx, recipeJob)
}

var scaledRecipes = []scaledRecipe{
	{name: "mutex", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		return s.Mutex(r.name).Do(ctx, recipeJob)
	}},
	{name: "read-write lock", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		if err := holdBriefly(ctx, s.RWMutex(r.name).RLock); err != nil {
			return err
		}
		return holdBriefly(ctx, s.RWMutex(r.name).Lock)
	}},
	{name: "semaphore", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		return holdBriefly(ctx, s.Semaphore(r.name, 2).Acquire)
	}},
	{name: "election", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		if _, err := s.Election(r.name).Leader(ctx); err != nil {
			return err
		}
		return s.Election(r.name).Lead(ctx, []byte("address"), recipeJob)
	}},
	{name: "once", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		return s.Once(ctx, r.name, recipeJob)
	}},
	{
		name: "barrier",
		use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
			return s.Barrier(r.name).Wait(ctx)
		},
		lead: func(ctx context.Context, r recipeRound, release func()) error {
			if err := r.admin.Barrier(r.name).Hold(ctx); err != nil {
				return err
			}
			release()
			time.Sleep(200 * time.Millisecond)
			return r.admin.Barrier(r.name).Release(ctx)
		},
	},
	{name: "double barrier", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		barrier := s.DoubleBarrier(r.name, r.n)
		if err := barrier.Enter(ctx); err != nil {
			return err
		}
		return barrier.Leave(ctx)
	}},
	{
		name: "cache",
		use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
			cache, err := s.Client().NewCache(ctx, r.name+"/")
			if err != nil {
				return err
			}
			defer cache.Close()
			for cache.Len() < 3 && ctx.Err() == nil {
				time.Sleep(100 * time.Millisecond)
			}
			return ctx.Err()
		},
		lead: func(ctx context.Context, r recipeRound, release func()) error {
			release()
			for i := range 3 {
				time.Sleep(100 * time.Millisecond)
				if _, err := r.admin.Client().Put(ctx, fmt.Sprint(r.name, "/", i), nil); err != nil {
					return err
				}
			}
			return nil
		},
	},
	{
		name: "service registration",
		use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
			instance, err := concurrency.NewSession(s.Client())
			if err != nil {
				return err
			}
			lease, err := instance.Lease(ctx)
			if err != nil {
				return err
			}
			if _, err := s.Client().Put(ctx, fmt.Sprint(r.name, "/", lease), nil, client.WithLease(lease)); err != nil {
				return err
			}
			return instance.Close(ctx)
		},
		lead: func(ctx context.Context, r recipeRound, release func()) error {
			gone := 0
			for update, err := range r.admin.Client().Watch(ctx, client.Prefix(r.name+"/"), client.Initial()) {
				release()
				gone += len(slices.DeleteFunc(slices.Clone(update.Events), func(e *client.Event) bool { return !e.Deleted }))
				if err != nil || gone == r.n {
					return err
				}
			}
			return ctx.Err()
		},
	},
	{name: "hot key", use: func(ctx context.Context, r recipeRound, s *concurrency.Session) error {
		_, err := s.Client().Transact(ctx, func(tx *client.Tx) error {
			_, _ = tx.Get(r.name) // a failed read fails the commit
			time.Sleep(recipeWork)
			return tx.Put(r.name, nil)
		})
		return err
	}},
}

// recipeCost is the work of a single node.
type recipeCost struct{ commands, requests, polls, bytes float64 }

func costSoFar(c *Cluster) recipeCost {
	return recipeCost{
		commands: c.Metric("n1", "kvd_fsm_commands_total", "1"),
		requests: float64(requestCount(c, "")),
		polls:    float64(requestCount(c, "GetMap")),
		bytes:    float64(c.Net.SentBytes("n1")),
	}
}

// measureRecipe returns the cost per client of one round.
func measureRecipe(t *testing.T, c *Cluster, recipe scaledRecipe, round recipeRound, sessions []*concurrency.Session) recipeCost {
	ctx := timeoutContext(t, time.Minute)
	before := costSoFar(c)

	var running sync.WaitGroup
	if recipe.lead != nil {
		released := make(chan struct{})
		release := sync.OnceFunc(func() { close(released) })
		running.Go(func() {
			defer release()
			if err := recipe.lead(ctx, round, release); err != nil {
				t.Errorf("%s: %v", recipe.name, err)
			}
		})
		<-released
	}
	for _, s := range sessions {
		running.Go(func() {
			if err := recipe.use(ctx, round, s); err != nil {
				t.Errorf("%s: %v", recipe.name, err)
			}
		})
	}
	running.Wait()

	after, n := costSoFar(c), float64(round.n)
	return recipeCost{
		commands: (after.commands - before.commands) / n,
		requests: (after.requests - before.requests) / n,
		polls:    (after.polls - before.polls) / n,
		bytes:    (after.bytes - before.bytes) / n,
	}
}

// measureRecipes returns the cost of each recipe with n separate clients.
func measureRecipes(t *testing.T, n int) (costs []recipeCost) {
	cfg := Config{Nodes: 1, Shards: 1, Latency: 500 * time.Microsecond, SyncDelay: time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		sessions := make([]*concurrency.Session, n)
		for i := range sessions {
			sessions[i] = openSession(t, c.Connect(fmt.Sprint("worker", i), client.Config{}))
			defer sessions[i].Close(t.Context())
			_, err := sessions[i].Lease(t.Context())
			noError(t, err)
		}
		admin := openSession(t, cl)
		defer admin.Close(t.Context())

		for i, recipe := range scaledRecipes {
			round := recipeRound{name: fmt.Sprint("recipe", i), n: n, admin: admin}
			costs = append(costs, measureRecipe(t, c, recipe, round, sessions))
		}
	})
	return costs
}

// TestRecipeCostPerOperation: the log commands, requests and response bytes of an operation do not grow with the number of
// separate clients that contend for a recipe. Neither do their polls for the cluster map.
func TestRecipeCostPerOperation(t *testing.T) {
	// A client that waits longer also renews its session and polls a node more often.
	allowance := recipeCost{commands: 0.5, requests: 2, polls: 2, bytes: 500}
	const growth = 1.25

	var fewest []recipeCost
	for _, n := range []int{5, 50, 500} {
		costs := measureRecipes(t, n)
		if fewest == nil {
			fewest = costs
		}

		for i, got := range costs {
			recipe, base := scaledRecipes[i], fewest[i]
			t.Logf("%s, %d clients: %.1f commands, %.1f requests, %.1f of them polls, %.0f bytes",
				recipe.name, n, got.commands, got.requests, got.polls, got.bytes)
			check := func(what string, got, base, allowance float64) {
				if got > growth*base+allowance {
					t.Errorf("%s, %d clients: got %.1f %s per operation, want about %.1f as with 5", recipe.name, n, got, what, base)
				}
			}
			check("commands", got.commands, base.commands, allowance.commands)
			check("requests", got.requests, base.requests, allowance.requests)
			check("polls", got.polls, base.polls, allowance.polls)
			check("bytes", got.bytes, base.bytes, allowance.bytes)
		}
	}
}
