package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// TestEveryLateWriteNamesLock: the end of a scope cancels its context, but a write with it still says why it has failed.
func TestEveryLateWriteNamesLock(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		session, err := concurrency.NewSession(cl)
		noError(t, err)
		defer session.Close(t.Context())

		var escaped context.Context
		noError(t, session.Mutex("nightly").Do(t.Context(), func(ctx context.Context, _ uint64) error {
			escaped = ctx //nolint:fatcontext // as an application's goroutine would keep it
			return nil
		}))
		for name, call := range writingCalls {
			err := call(escaped, newScopeLab(t, cl, session, "{"+name+"}/"))
			expectFenced(t, name, err, "nightly", "client.Unfenced")
			if !errors.Is(err, context.Canceled) || errors.Is(err, client.ErrOutcomeUnknown) {
				t.Errorf("%s: got %v, want it to match context.Canceled, and a known outcome", name, err)
			}
		}
	})
}

// TestWorkerWithoutItsLock: a worker whose handlers are fenced by the lock around it stops, and charges no job for that.
func TestWorkerWithoutItsLock(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		session, err := concurrency.NewSession(cl)
		noError(t, err)
		defer session.Close(t.Context())
		write := func(ctx context.Context) error { return errorOf(cl.Put(ctx, "result", nil)) }
		expectDead := func(jobs *concurrency.Queue, want int) {
			t.Helper()
			dead, err := jobs.Dead(t.Context(), 10)
			noError(t, err)
			if len(dead) != want {
				t.Errorf("queue %s has %d dead letters, want %d", jobs.Name(), len(dead), want)
			}
		}

		for name, lose := range map[string]func(*concurrency.Held){
			"evicted":  func(held *concurrency.Held) { evict(t, cl, held) },
			"unlocked": func(held *concurrency.Held) { noError(t, held.Unlock(t.Context())) },
		} {
			jobs := session.Queue(name, concurrency.MaxAttempts(1))
			for range 5 {
				noError(t, jobs.Push(t.Context(), nil))
			}
			ctx, held := enterScope(t.Context(), t, cl, name)
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()

			// The fence of another lock is the job's own problem.
			m, err := jobs.Pop(ctx)
			noError(t, err)
			expectFenced(t, name, jobs.Do(ctx, m, func(ctx context.Context) error {
				return errorOf(cl.Put(ctx, "result", nil, client.WithFence("other", 1)))
			}))
			expectDead(jobs, 1)

			lose(held)
			m, err = jobs.Pop(ctx)
			noError(t, err)
			expectFenced(t, name, jobs.Do(ctx, m, write))
			expectDead(jobs, 1)

			err = jobs.Work(ctx, func(ctx context.Context, _ concurrency.Message) error { return write(ctx) })
			expectFenced(t, name, err, fmt.Sprintf("lock %q", name))
			expectDead(jobs, 1)
		}
	})
}

// TestFormerHolderLeavesBarrier: leaving is a release, for which the other participants wait.
func TestFormerHolderLeavesBarrier(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		session, err := concurrency.NewSession(cl)
		noError(t, err)
		defer session.Close(t.Context())
		barrier := session.DoubleBarrier("barrier", 1)
		ctx, held := enterScope(t.Context(), t, cl, "lock")

		noError(t, barrier.Enter(ctx))
		evict(t, cl, held)
		noError(t, barrier.Leave(ctx))
		expectFenced(t, "Enter", barrier.Enter(ctx))
	})
}
