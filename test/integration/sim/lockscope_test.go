package sim

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/level"
)

// enterScope acquires a lock, and returns a context in its scope that no loss cancels.
func enterScope(ctx context.Context, t *testing.T, cl *client.Client, name string) (context.Context, *concurrency.Held) {
	t.Helper()
	session, err := concurrency.NewSession(cl)
	noError(t, err)
	t.Cleanup(func() { _ = session.Close(context.WithoutCancel(t.Context())) })
	held, err := session.Mutex(name).Lock(ctx)
	noError(t, err)
	scoped, cancel := held.Context(ctx)
	t.Cleanup(cancel)
	return context.WithoutCancel(scoped), held
}

// evict releases a lock behind the back of its holder.
func evict(t *testing.T, cl *client.Client, held *concurrency.Held) {
	t.Helper()
	noError(t, cl.ReleaseLock(t.Context(), held.Name(), held.Token()))
}

func expectFenced(t *testing.T, what string, err error, mentions ...string) {
	t.Helper()
	if !errors.Is(err, client.ErrFenced) {
		t.Errorf("%s: got %v, want ErrFenced", what, err)
		return
	}
	for _, text := range mentions {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("%s: got %q, want it to mention %s", what, err, text)
		}
	}
}

// TestScopesOfFunctions: the contexts of Do, Lead and Once are fenced, also in a worker's handler. After the function has returned,
// the error names the lock and the opt-out.
func TestScopesOfFunctions(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		session, err := concurrency.NewSession(cl)
		noError(t, err)
		defer session.Close(t.Context())

		type function = func(context.Context, uint64) error
		for lock, run := range map[string]func(function) error{
			"mutex":           func(fn function) error { return session.Mutex("mutex").Do(t.Context(), fn) },
			"election":        func(fn function) error { return session.Election("election").Lead(t.Context(), nil, fn) },
			"once/{job}/lock": func(fn function) error { return session.Once(t.Context(), "job", fn) },
		} {
			var escaped context.Context
			noError(t, run(func(ctx context.Context, token uint64) error {
				escaped = ctx //nolint:fatcontext // as an application's goroutine would keep it
				jobs := session.Queue("jobs")
				noError(t, jobs.Push(ctx, nil))
				working, stop := context.WithCancel(ctx)
				defer stop()
				return jobs.Work(working, func(ctx context.Context, _ concurrency.Message) error {
					defer stop()
					want := []client.Fence{{Lock: lock, Token: token}}
					if got := client.LockScopeOf(ctx).Fences(); len(got) != 1 || got[0].Fence != want[0] {
						t.Errorf("a handler has the fences %v, want %v", got, want)
					}
					return nil
				})
			}))

			err := errorOf(cl.Put(escaped, "late", nil))
			expectFenced(t, lock, err, lock, "client.Unfenced")
			if !errors.Is(err, context.Canceled) {
				t.Errorf("%s: got %v, want it to match context.Canceled too", lock, err)
			}
			detached := context.WithoutCancel(escaped)
			expectFenced(t, lock, errorOf(cl.Put(detached, "late", nil)), lock, "client.Unfenced")
			noError(t, errorOf(cl.Put(client.Unfenced(detached), "late", nil)))
			noError(t, errorOf(cl.Get(detached, "late")))
		}
	})
}

// TestNestedScopes: a write needs the locks of all enclosing scopes and its explicit fences, with any client of the cluster.
func TestNestedScopes(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		other := c.Connect("other", client.Config{})
		for lost := range 3 {
			name := func(shard uint32) string { return fmt.Sprint(tagOnShard(m, shard), lost) }
			ctx, outer := enterScope(t.Context(), t, cl, name(1))
			ctx, inner := enterScope(ctx, t, cl, name(2))
			_, explicit := enterScope(t.Context(), t, cl, name(3))
			write := func() error {
				return errorOf(other.Put(ctx, name(2), nil, client.WithFence(inner.Name(), inner.Token()), client.WithFence(name(3), explicit.Token())))
			}

			noError(t, write())
			evict(t, cl, []*concurrency.Held{outer, inner, explicit}[lost])
			expectFenced(t, fmt.Sprint("without lock ", lost), write(), outer.Name(), inner.Name())
		}
	})
}

// TestScopeAppliesToOwnCluster: a lock does not fence the writes to another cluster, not even after its scope has ended.
func TestScopeAppliesToOwnCluster(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		_, foreign := startAtLevel(t, level.Newest)
		ctx, held := enterScope(t.Context(), t, cl, "lock")
		noError(t, errorOf(foreign.Put(ctx, "key", nil)))
		noError(t, held.Unlock(t.Context()))
		noError(t, errorOf(foreign.Put(ctx, "key", nil)))
		expectFenced(t, "own cluster", errorOf(cl.Put(ctx, "key", nil)), "has ended")
	})
}

// TestScopeSparesOwnCalls: a former holder still takes and settles its jobs, and acquires, renews and releases other locks.
func TestScopeSparesOwnCalls(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		session, err := concurrency.NewSession(cl)
		noError(t, err)
		defer session.Close(t.Context())
		jobs := session.Queue("jobs")
		noError(t, jobs.Push(t.Context(), nil))
		ctx, held := enterScope(t.Context(), t, cl, "lock")
		evict(t, cl, held)

		renewAndAck := func(ctx context.Context, id string) error { return errors.Join(jobs.Renew(ctx, id), jobs.Ack(ctx, id)) }
		for _, settle := range []func(context.Context, string) error{jobs.Release, jobs.Nack, renewAndAck} {
			m, err := jobs.Pop(ctx)
			noError(t, err)
			noError(t, settle(ctx, m.ID))
		}
		noError(t, session.Mutex("other").Do(ctx, func(context.Context, uint64) error {
			time.Sleep(2 * concurrency.DefaultTTL)
			return nil
		}))
	})
}

// TestScopeKeepsResults: under a lock on another shard, writes have their usual results, and need no permission to read.
func TestScopeKeepsResults(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		tag, lock := tagOnShard(m, 1), tagOnShard(m, 2)+"lock"
		grants := []client.Permission{{Kind: "write", Prefix: tag}, {Kind: "lock", Prefix: tagOnShard(m, 2)}}
		writer := c.Connect("writer", client.Config{Token: tokenWithGrants(t, admin, "writer", grants...)})

		// results describes what a series of writes returns.
		results := func(ctx context.Context, cl *client.Client, key string) (out []string) {
			record := func(result any, err error) {
				_, hasRevision := errors.AsType[*client.ConditionError](err)
				out = append(out, fmt.Sprint(result, err == nil, hasRevision, errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrNotFound)))
			}
			created, err := cl.Put(ctx, key, []byte("1"), client.CreateOnly())
			record(nil, err)
			record(nil, errorOf(cl.Put(ctx, key, nil, client.CreateOnly())))
			record(nil, errorOf(cl.SetTTL(ctx, key, time.Hour, client.IfRevision(created.Revision))))
			record(cl.Increment(ctx, key, 2))
			replaced, err := cl.Put(ctx, key, []byte("5"), client.WithPrev())
			record(replaced.Prev != nil, err)
			deleted, err := cl.Delete(ctx, key)
			record(deleted.Deleted, err)
			record(nil, errorOf(cl.RemoveTTL(ctx, key)))
			return out
		}
		for user, cl := range map[string]*client.Client{"admin": admin, "writer": writer} {
			ctx, _ := enterScope(t.Context(), t, cl, lock+user)
			if got, want := results(ctx, cl, tag+user), results(t.Context(), cl, tag+user); !slices.Equal(got, want) {
				t.Errorf("%s: got %q under the lock, want %q", user, got, want)
			}
		}
	})
}

// TestLargeDeleteInScope: a range that is too large for a transaction is deleted in batches, each of which is fenced.
func TestLargeDeleteInScope(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		const keys = client.MaxTxnKeys + 500
		prefix := tagOnShard(m, 1)
		fill := func() {
			for first := 0; first < keys; first += keys / 3 {
				var txn client.Txn
				for i := range keys / 3 {
					txn.Then = append(txn.Then, client.OpPut(fmt.Sprint(prefix, first+i), nil))
				}
				noError(t, errorOf(cl.Txn(t.Context(), txn)))
			}
		}
		ctx, held := enterScope(t.Context(), t, cl, tagOnShard(m, 2)+"lock")

		fill()
		if res, err := cl.DeletePrefix(ctx, prefix); err != nil || res.Deleted != keys {
			t.Errorf("got %d deleted keys and error %v, want %d", res.Deleted, err, keys)
		}

		fill()
		query := url.Values{"prefix": {prefix}, "fence": {fmt.Sprint(held.Name(), "=", held.Token())}}
		c.ClientHost(keyedHost)
		request := keyedRequest{key: "large", line: "DELETE keys?" + query.Encode()}
		for range 2 {
			resp, err := request.send(t.Context(), c, "n1")
			if err != nil || !strings.Contains(resp.body, fmt.Sprint(keys)) {
				t.Errorf("got %+v and error %v over HTTP, want %d deleted keys", resp, err, keys)
			}
		}

		fill()
		var evicting sync.WaitGroup
		evicting.Go(func() {
			for range cl.Watch(t.Context(), client.Prefix(prefix)) {
				break
			}
			_ = cl.ReleaseLock(t.Context(), held.Name(), held.Token()) // a failure shows below
		})
		time.Sleep(time.Second)
		res, err := cl.DeletePrefix(ctx, prefix)
		evicting.Wait()
		expectFenced(t, "a delete that loses its lock", err)
		left, err := cl.Count(t.Context(), client.Prefix(prefix))
		noError(t, err)
		if left.Count == 0 || left.Count+res.Deleted != keys {
			t.Errorf("%d keys are left after %d were deleted, want the rest of %d", left.Count, res.Deleted, keys)
		}
	})
}

// TestFencedWritersDelayNoOne: 64 writers of one counter under one lock take as long as one does. The lock's renewal, a new waiter
// and the release take no longer than one of those writes more.
func TestFencedWritersDelayNoOne(t *testing.T) {
	cfg := Config{Shards: 2, Latency: time.Millisecond, SyncDelay: time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		lock, counter := tagOnShard(m, 2)+"lock", tagOnShard(m, 1)+"counter"
		grant, err := cl.AcquireLock(t.Context(), lock, client.LockRequest{TTL: time.Minute})
		noError(t, err)
		ctx := client.WithFences(t.Context(), client.ClusterFence{Fence: client.Fence{Lock: lock, Token: grant.Token}})
		timed := func(call func() error) time.Duration {
			start := time.Now()
			noError(t, call())
			return time.Since(start)
		}
		increment := func() error { return errorOf(cl.Increment(ctx, counter, 1)) }
		timed(increment)
		alone := timed(increment)

		var writers sync.WaitGroup
		var writes atomic.Int64
		for range 64 {
			writers.Go(func() {
				for increment() == nil {
					writes.Add(1)
				}
			})
		}
		const length = 300 * time.Millisecond
		time.Sleep(length)
		if got, want := writes.Load(), int64(64*length/alone/2); got < want {
			t.Errorf("got %d writes in %v, want at least %d: one takes %v", got, length, want, alone)
		}

		for _, step := range []struct {
			name  string
			limit time.Duration
			call  func() error
		}{
			{"renewal", alone, func() error { return errorOf(cl.KeepAlive(t.Context(), grant.Lease)) }},
			{"waiter", alone, func() error { return errorOf(cl.AcquireLock(t.Context(), lock, client.LockRequest{TTL: time.Minute})) }},
			{"release", 3 * alone, func() error { return cl.ReleaseLock(t.Context(), lock, grant.Token) }},
		} {
			if took := timed(step.call); took > step.limit {
				t.Errorf("the %s took %v, want at most %v", step.name, took, step.limit)
			}
		}

		writers.Wait()
		kv, err := cl.Get(t.Context(), counter)
		noError(t, err)
		if got, want := string(kv.Value), fmt.Sprint(writes.Load()+2); got != want {
			t.Errorf("the counter is %s, want %s", got, want)
		}
	})
}

// TestFencedRetryAcrossUpgrade: the first attempt of a fenced write runs as a transaction, and its retry as a plain write. Both get
// the same response.
func TestFencedRetryAcrossUpgrade(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, BootstrapLevel: new(uint32(level.WriteFences - 1))}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		_, held := enterScope(t.Context(), t, cl, tagOnShard(m, 2)+"lock")
		key := tagOnShard(m, 1) + "key"
		put(t, cl, key, "1")
		query := url.Values{"key": {key}, "fence": {fmt.Sprint(held.Name(), "=", held.Token())}}.Encode()
		requests := []keyedRequest{
			{key: "add", line: "POST keys?add=2&" + query},
			{key: "put", line: "PUT keys?prev&" + query + " new"},
			{key: "swap", line: "PUT keys?" + query + " other", ifMatch: `"7"`},
			{key: "delete", line: "DELETE keys?" + query},
		}

		c.ClientHost(keyedHost)
		sendAll := func() (responses []keyedResponse) {
			for _, r := range requests {
				resp, err := r.send(t.Context(), c, "n1")
				noError(t, err)
				responses = append(responses, resp)
			}
			return responses
		}
		first := sendAll()
		if got := first[2].status; got != http.StatusPreconditionFailed {
			t.Errorf("the swap got status %d, want 412", got)
		}
		noError(t, errorOf(cl.Admin().FinishUpgrade(t.Context())))
		first[1].body = strings.Replace(first[1].body, `"value":"Mw=="`, `"value":null`, 1) // see level.NoValueField
		if again := sendAll(); !slices.Equal(again, first) {
			t.Errorf("the retries got %v, want %v", again, first)
		}
	})
}
