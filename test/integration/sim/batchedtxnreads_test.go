package sim

import (
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestBatchedReadsUnderOwnLatch: the retry of a transaction in Python or TypeScript reads while it holds a latch. If such a read waited
// for the latch to expire, the retry would lose its turn.
func TestBatchedReadsUnderOwnLatch(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, shards *client.Map) {
		keys := check.KeyPerShard(shards, "k")
		session := openSession(t, cl)
		defer session.Close(t.Context())
		post := func(line string) string {
			return keyedRequest{line: "POST " + line}.want(t, c, "n1", http.StatusOK).body
		}

		for name, pair := range map[string][2]string{"one shard": {keys[1], "{" + keys[1] + "}x"}, "two shards": {keys[1], keys[2]}} {
			both := func(op string) string { return fmt.Sprintf(`{"then":[`+op+`,`+op+`]}`, pair[0], pair[1]) }
			for _, queueName := range pair {
				noError(t, errorOf(session.Queue(queueName).PushJob(t.Context(), "job", nil)))
			}
			for read, write := range map[string]string{
				`{"get":{"key":%q}}`:                      `{"delete":{"key":%q}}`,
				`{"job_state":{"queue":%q,"name":"job"}}`: `{"cancel":{"queue":%q,"name":"job"}}`,
			} {
				var granted struct{ Latch string }
				noError(t, json.Unmarshal([]byte(post("latches?expected=1s "+both(write))), &granted))
				began := time.Now()
				post("txn " + both(read))
				if took := time.Since(began); took > 100*time.Millisecond {
					t.Errorf("%s: %s took %v under a latch, want no wait", name, both(read), took)
				}
				post("txn?latch=" + granted.Latch + " " + both(write))
			}
		}
	})
}

// TestLargeGetsUnderOwnLatch: gets do not wait for the caller's latch even if a shard needs several pages for them.
func TestLargeGetsUnderOwnLatch(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		var gets, deletes client.Txn
		values := make([]string, 40)
		for i := range values {
			key := fmt.Sprint("k", i)
			if i%5 != 0 {
				values[i] = strings.Repeat(key, 20_000)
				put(t, cl, key, values[i])
			}
			gets.Then = append(gets.Then, client.OpGet(key))
			deletes.Then = append(deletes.Then, client.OpDelete(key))
		}
		noError(t, errorOf(cl.Internal().LatchTxn(ctx, deletes, time.Second, false /* withCounters */)))

		began := time.Now()
		res, err := concurrency.JobTxn{Txn: gets}.Commit(ctx, cl)
		noError(t, err)
		if took := time.Since(began); took > 500*time.Millisecond {
			t.Errorf("the gets took %v under a latch, want no wait", took)
		}
		for i, want := range values {
			got := ""
			if kv := res.Results[i].KV; kv != nil {
				got = string(kv.Value)
			}
			if got != want {
				t.Errorf("get %d: got %.20q, want %.20q", i, got, want)
			}
		}
	})
}

// TestGetsAcrossShards: a JobTxn that only gets keys has the results of a two-phase commit.
func TestGetsAcrossShards(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, shards *client.Map) {
		ctx, keys := t.Context(), check.KeyPerShard(shards, "k")
		put(t, cl, keys[1], "plain")
		noError(t, errorOf(cl.Put(ctx, keys[2], []byte("expires"), client.WithTTL(time.Hour))))
		txn := client.Txn{Then: []client.Op{client.OpGet(keys[2]), client.OpGet("missing"), client.OpGet(keys[1]), client.OpGet(keys[2])}}
		compare := func() {
			want, err := cl.Txn(ctx, txn)
			noError(t, err)
			got, err := concurrency.JobTxn{Txn: txn}.Commit(ctx, cl)
			noError(t, err)
			for i := range want.Results {
				g, w := got.Results[i], want.Results[i]
				if !got.Succeeded || !reflect.DeepEqual(g.KV, w.KV) || (g.Err == nil) != (w.Err == nil) {
					t.Errorf("get %d: got %.200s, want %.200s", i, fmt.Sprint(g.KV, g.Err), fmt.Sprint(w.KV, w.Err))
				}
			}
		}
		compare()

		for i := range 10 {
			key := fmt.Sprint("{", keys[1], "}", i)
			noError(t, errorOf(cl.Put(ctx, key, make([]byte, client.MaxValueSize))))
			txn.Then = append(txn.Then, client.OpGet(key))
		}
		compare()
	})
}
