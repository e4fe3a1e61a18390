package sim

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

// The permission for a queue, as every release stores it, serves that queue and opens no queue that is nested in it.
func TestQueuePermissionOpensOneQueue(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		const prefix = "queue/{shop}/"
		ctx, admin := t.Context(), c.EnableAccessControl(t.Context())
		token := tokenWithGrants(t, admin, "worker", client.Permission{Kind: "read", Prefix: prefix}, client.Permission{Kind: "write", Prefix: prefix})
		worker := c.Connect("worker", client.Config{Token: token})
		adminSession, session := openSession(t, admin), openSession(t, worker)
		defer adminSession.Close(ctx)
		defer session.Close(ctx)
		start := put(t, admin, "start", "")

		nested := []string{"{shop}/a", "{shop}/payroll", "{shop}/r", "{shop}/p/7f"}
		for _, name := range nested {
			pushNamed(t, adminSession.Queue("staging"), "salaries", true)
			renameQueue(t, admin, "staging", name) // only earlier releases could push to the last name
			path := "queues/" + url.PathEscape(name)
			for _, line := range []string{"POST " + path, "POST " + path + "/pop", "GET " + path, "POST " + path + "/cancel?name=salaries"} {
				want := http.StatusForbidden
				if line == "POST "+path && queue.PrefixOf(name).MayBeSkipped() { // no user can push to it
					want = http.StatusBadRequest
				}
				keyedRequest{token: token, line: line}.want(t, c, "n1", want)
			}
		}
		var others []string
		for kv, err := range admin.Range(ctx, client.Prefix(prefix)) {
			noError(t, err)
			others = append(others, kv.Key)
		}
		wantDenied := func(what string, err error) {
			t.Helper()
			if !errors.Is(err, client.ErrDenied) {
				t.Errorf("%s opens another queue: got %v, want ErrDenied", what, err)
			}
		}
		for _, key := range others {
			wantDenied("get "+key, errorOf(worker.Get(ctx, key)))
			wantDenied("delete "+key, errorOf(worker.Delete(ctx, key)))
		}
		wantDenied("a purge", errorOf(session.Queue("{shop}/a").Purge(ctx)))
		wantDenied("a range delete", errorOf(worker.DeletePrefix(ctx, prefix+queue.Waiting)))
		wantDenied("a range in a transaction", errorOf(worker.Txn(ctx, client.Txn{Then: []client.Op{client.OpRange(client.Prefix(prefix))}})))

		// "{shop}" is another name of the same queue.
		shop := session.Queue("{shop}")
		noError(t, shop.Push(ctx, []byte("order")))
		wantOneKey := func(what string, keys []string) {
			t.Helper()
			if len(keys) != 1 || slices.Contains(others, keys[0]) {
				t.Errorf("%s opens another queue: got %q, want the one message of shop", what, keys)
			}
		}
		for _, opts := range [][]client.RangeOption{nil, {client.Limit(1)}, {client.Reverse()}, {client.Stale()}} {
			page, err := worker.RangePage(ctx, append(opts, client.Prefix(prefix))...)
			noError(t, err)
			var keys []string
			for _, kv := range page.KVs {
				keys = append(keys, kv.Key)
			}
			wantOneKey("a range", keys)
		}
		if res, err := worker.Count(ctx, client.Prefix(prefix)); err != nil || res.Count != 1 {
			t.Errorf("a count opens another queue: got %d (%v), want 1", res.Count, err)
		}

		pushNamed(t, adminSession.Queue("{shop}/r"), "bonus", true)
		watchCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		var watched []string
		for update := range worker.Watch(watchCtx, client.Prefix(prefix), client.FromRevision(start)) {
			for _, e := range update.Events {
				watched = append(watched, e.KV.Key)
			}
		}
		wantOneKey("a watch", watched)

		if names, _, err := concurrency.Queues(ctx, worker, 10); err != nil || !slices.Equal(names, []string{"shop"}) {
			t.Errorf("got the queues %q (%v), want only shop", names, err)
		}
		if stats, err := shop.Stats(ctx); err != nil || stats.Waiting != 1 {
			t.Errorf("got %+v (%v), want 1 waiting message", stats, err)
		}
		keyedRequest{token: token, line: "POST queues/shop/pop"}.want(t, c, "n1", http.StatusOK)
		noError(t, errorOf(shop.Purge(ctx)))
		for _, key := range others {
			noError(t, errorOf(admin.Get(ctx, key)))
		}
	})
}
