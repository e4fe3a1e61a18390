package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestScopeNeedsNoPermission: each writing call has the same effect under a lock as without one, whatever its user may do.
func TestScopeNeedsNoPermission(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		adminSession := openSession(t, admin)
		defer adminSession.Close(t.Context())
		tag := tagOnShard(m, 1)

		for _, user := range []string{"create", "write", "read-create", "read-write"} {
			grants := []client.Permission{{Kind: "lock", Prefix: tagOnShard(m, 2)}}
			for kind := range strings.SplitSeq(user, "-") {
				grants = append(grants, client.Permission{Kind: kind, Prefix: tag}, client.Permission{Kind: kind, Prefix: "queue/" + tag})
			}
			cl := c.Connect(user, client.Config{Token: tokenWithGrants(t, admin, user, grants...)})
			session := openSession(t, cl)
			defer session.Close(t.Context())
			scoped, _ := enterScope(t.Context(), t, cl, tagOnShard(m, 2)+user)

			for name, call := range writingCalls {
				effect := func(ctx context.Context, step string) string {
					prepared := newScopeLab(t, admin, adminSession, fmt.Sprint(tag, user, name, step))
					l := *prepared
					l.cl = cl
					l.session = session
					l.queue = session.Queue(prepared.queue.Name())
					before := prepared.state(t)
					err := call(ctx, &l)
					return fmt.Sprintf("success %v, denied %v, condition failed %v, changes %v",
						err == nil, errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrConditionFailed), !maps.Equal(prepared.state(t), before))
				}
				if got, want := effect(scoped, "/held/"), effect(t.Context(), "/free/"); got != want {
					t.Errorf("%s as %s: got %s under the lock, want %s", name, user, got, want)
				}
			}
		}
	})
}

// TestLargestTxnInScope: the names of locks do not count toward the size of a transaction.
func TestLargestTxnInScope(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		scoped, _ := enterScope(t.Context(), t, cl, tagOnShard(m, 2)+"lock")
		var txn client.Txn
		for i := range 8 {
			key := fmt.Sprint(tagOnShard(m, 1), i)
			txn.Then = append(txn.Then, client.OpPut(key, make([]byte, client.MaxTxnBytes/8-len(key))))
		}
		noError(t, errorOf(cl.Txn(scoped, txn)))

		txn.Then = append(txn.Then, client.OpDelete("k"))
		if _, err := cl.Txn(scoped, txn); !errors.Is(err, client.ErrMessageTooLarge) {
			t.Errorf("with one more byte: got %v, want ErrMessageTooLarge", err)
		}
	})
}

// TestKeyspaceDeleteInScope: a transaction that only deletes a range of etcd keys works under a lock on any shard, and is fenced.
func TestKeyspaceDeleteInScope(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		const prefix = "{etcd/default}app/"
		txn := client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix(prefix))}}
		for _, tag := range []string{tagOnShard(m, 1), tagOnShard(m, 2)} {
			scoped, held := enterScope(t.Context(), t, cl, tag+"lock")
			noError(t, errorOf(cl.Put(scoped, prefix+"k", nil, client.AllowReserved())))
			res, err := cl.Txn(scoped, txn)
			noError(t, err)
			if got := res.Results[0].Count; got != 1 {
				t.Errorf("under lock %s: deleted %d keys, want 1", held.Name(), got)
			}

			noError(t, errorOf(cl.Put(scoped, prefix+"k", nil, client.AllowReserved())))
			evict(t, cl, held)
			expectFenced(t, "after the eviction", errorOf(cl.Txn(scoped, txn)))
			noError(t, errorOf(cl.Get(t.Context(), prefix+"k")))
		}
	})
}

// TestKeyedRetryInScope: the retry of a fenced write that has found no key gets its result without the history.
func TestKeyedRetryInScope(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		for _, tag := range []string{tagOnShard(m, 1), tagOnShard(m, 2)} {
			scoped, _ := enterScope(t.Context(), t, cl, tag+"lock")
			key := tagOnShard(m, 1) + "missing" + tag
			for name, write := range map[string]func(context.Context) (any, error){
				"delete": func(ctx context.Context) (any, error) { return cl.Delete(ctx, key+"deleted") },
				"put":    func(ctx context.Context) (any, error) { return cl.Put(ctx, key, nil, client.WithPrev()) },
			} {
				send := func() (any, error) {
					request, err := cl.Internal().ClaimIdempotencyKey(t.Context(), tag+name, 1 /* fingerprint */)
					noError(t, err)
					return write(request.Bind(scoped))
				}
				want, err := send()
				noError(t, err)
				put(t, cl, key, "later")
				noError(t, errorOf(cl.Delete(t.Context(), key)))
				noError(t, errorOf(cl.Admin().Compact(t.Context(), client.Compaction{})))

				if got, err := send(); err != nil || got != want {
					t.Errorf("%s under a lock in %s: the retry got %+v and %v, want %+v", name, tag, got, err, want)
				}
			}
		}
	})
}
