package sim

import (
	"errors"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

func wantNumberAt(t *testing.T, cl *client.Client, key string, want int64) {
	t.Helper()
	if kv, err := cl.Get(t.Context(), key); err != nil || string(kv.Value) != fmt.Sprint(want) {
		t.Errorf("%s: got %q and error %v, want %d", key, kv.Value, err, want)
	}
}

func wantOutOfBounds(t *testing.T, err error, key string) {
	t.Helper()
	if bound, ok := errors.AsType[*client.BoundError](err); !ok || bound.Key != key {
		t.Errorf("got %v, want that %s is out of bounds", err, key)
	}
}

func txnOf(ops ...client.Op) client.Txn { return client.Txn{Then: ops} }

// TestTxnIncrements: increments work in any position of either branch, on the anchor and on participants. Only those of the executed
// branch can fail the transaction, which then writes nothing.
func TestTxnIncrements(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		for i := range 4 {
			inElse := i&1 != 0
			first, second := fmt.Sprint(tagOnShard(m, 1), "a", i), fmt.Sprint(tagOnShard(m, uint32(1+i/2)), "b", i)
			order := fmt.Sprint(tagOnShard(m, uint32(1+i&2)), "order", i)
			run := func(a, b int64) (client.TxnResult, error) {
				executed := []client.Op{
					client.OpPut(order, fmt.Append(nil, a)),
					client.OpIncrement(first, a, client.Max(5), client.WithTTL(time.Hour)),
					client.OpIncrement(second, b, client.Min(0), client.EnsureTTL(time.Hour)),
					client.OpGet(second),
				}
				skipped := []client.Op{client.OpIncrement(second, 1, client.Max(-1)), client.OpIncrement(first, 1, client.Max(-1))}
				if inElse {
					return cl.Txn(t.Context(), client.Txn{If: []client.Compare{client.IfExists(first + "x")}, Then: skipped, Else: executed})
				}
				return cl.Txn(t.Context(), client.Txn{Then: executed, Else: skipped})
			}

			put(t, cl, second, "10\n")
			res, err := run(5, -3)
			noError(t, err)
			if got := fmt.Sprintf("%d %d %s", res.Results[1].Sum, res.Results[2].Sum, res.Results[3].KV.Value); got != "5 7 7" {
				t.Errorf("case %d: got the results %s, want 5 7 7", i, got)
			}
			for _, key := range []string{first, second} {
				if kv, err := cl.Get(t.Context(), key); kv.Expiry == nil {
					t.Errorf("%s: got no TTL and error %v, want a TTL", key, err)
				}
			}

			wantOutOfBounds(t, errorOf(run(1, -1)), first)
			wantOutOfBounds(t, errorOf(run(-1, -8)), second)
			wantOutOfBounds(t, errorOf(cl.IncrementWith(t.Context(), second, -8, client.Min(0))), second)
			_, err = run(-1, math.MaxInt64)
			if !errors.Is(err, client.ErrNotNumber) || !strings.Contains(err.Error(), second) {
				t.Errorf("got %v, want an overflow of %s", err, second)
			}
			wantNumberAt(t, cl, order, 5)
			wantNumberAt(t, cl, first, 5)
			wantNumberAt(t, cl, second, 7)
		}
	})
}

// TestStockSellsExactly: 50 clients buy a stock of 100 while its leader crashes and its slot moves.
func TestStockSellsExactly(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 3, SyncDelay: time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		stock, total := tagOnShard(m, 3)+"stock", tagOnShard(m, 1)+"total"
		put(t, cl, stock, "100")

		var sold atomic.Int64
		var sums sync.Map
		var buyers sync.WaitGroup
		var clients []*client.Client
		for i := range 50 {
			clients = append(clients, c.Connect(fmt.Sprint("buyer", i), client.Config{Timeout: time.Minute}))
		}
		startWave := func(wave int) {
			for i, buyer := range clients {
				buyers.Go(func() {
					var left int64
					counters := []client.Op{client.OpIncrement(total, 1), client.OpIncrement(stock, -1, client.Min(0), client.SumInto(&left))}
					order := client.OpPut(fmt.Sprint("order/", wave, "/", i), nil)
					if _, err := buyer.Txn(t.Context(), txnOf(order, counters[i%2], counters[1-i%2])); err != nil {
						wantOutOfBounds(t, err, stock)
						return
					}
					sold.Add(1)
					if _, seen := sums.LoadOrStore(left, true); seen {
						t.Errorf("two orders have left %d items", left)
					}
				})
			}
		}

		startWave(0)
		time.Sleep(100 * time.Millisecond)
		leader := c.leaderOfShard(3)
		c.Crash(leader)
		buyers.Wait()
		c.StartNode(leader)
		c.WaitReady(time.Minute, c.Names()...)

		startWave(1)
		startWave(2)
		removeShardAndWait(t, cl, 3, 1, 2)
		startWave(3)
		buyers.Wait()

		orders, err := listKeys(t.Context(), cl, "order/")
		noError(t, err)
		if sold.Load() != 100 || len(orders) != 100 {
			t.Errorf("got %d sales and %d orders, want 100", sold.Load(), len(orders))
		}
		wantNumberAt(t, cl, stock, 0)
		wantNumberAt(t, cl, total, 100)
	})
}

// TestCounterTxnRetries: a retry gets the first sums or the first rejection, although the counters have changed, and although its
// gateway prefers another anchor.
func TestCounterTxnRetries(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
		withSettledCluster(t, Config{Nodes: 3, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
			useKeys(c)
			cold, hot := tagOnShard(m, 1), tagOnShard(m, 2)
			request := func(key, counter string) keyedRequest {
				const line = `POST txn {"then":[{"increment":{"key":%q,"add":1}},{"increment":{"key":%q,"add":-1,"min":0}}]}`
				return keyedRequest{key: key, line: fmt.Sprintf(line, counter, hot)}
			}

			rejected := request("rejected", cold).want(t, c, "n2", http.StatusConflict)
			if want := fmt.Sprintf(`"key":%q`, hot); !strings.Contains(rejected.body, want) {
				t.Errorf("got %v, want %s", rejected, want)
			}
			put(t, cl, hot, "100")

			// Only the gateway of n1 learns which counter is hot.
			var burst sync.WaitGroup
			for i := range 10 {
				burst.Go(func() { request("", fmt.Sprint(cold, i)).want(t, c, "n1", http.StatusOK) })
			}
			burst.Wait()

			responses := map[string]keyedResponse{"rejected": rejected}
			for _, node := range []string{"n1", "n2"} {
				responses[node] = request(node, cold).want(t, c, node, http.StatusOK)
			}
			for key, want := range responses {
				for _, node := range c.Names() {
					if got := request(key, cold).want(t, c, node, want.status); got != want {
						t.Errorf("retry of %s on %s: got %v, want %v", key, node, got, want)
					}
				}
			}
			wantNumberAt(t, cl, cold, 2)
			wantNumberAt(t, cl, hot, 88)
		})
	})
}

// TestIncrementsInEveryForm: an increment with bounds or in a transaction is applied once, from the client and over gRPC.
func TestIncrementsInEveryForm(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, kv := t.Context(), c.KV("n1")
		op := func(put *kvdpb.PutOp) *kvdpb.TxnOp { return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: put}} }
		plain := op(&kvdpb.PutOp{Key: []byte("n"), Add: new(int64(1))})
		bounded := &kvdpb.PutOp{Key: []byte("n"), Add: new(int64(1)), Max: new(int64(99))}
		sendAll := func() []error {
			return []error{
				errorOf(cl.IncrementWith(ctx, "n", 1, client.Min(0))),
				errorOf(cl.Txn(ctx, txnOf(client.OpIncrement("n", 1)))),
				errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return tx.Increment("n", 1) })),
				errorOf(kv.Put(ctx, &kvdpb.PutRequest{Op: bounded})),
				errorOf(kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{op(bounded)}})),
				errorOf(kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{op(&kvdpb.PutOp{Key: []byte("k")}), plain}})),
				errorOf(kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{plain}, Otherwise: []*kvdpb.TxnOp{plain}})),
			}
		}

		grant, err := cl.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Hour})
		noError(t, err)
		noError(t, errorOf(cl.IncrementFenced(ctx, "n", 1, client.Fence{Lock: "lock", Token: grant.Token})))

		noError(t, errors.Join(sendAll()...))
		wantNumberAt(t, cl, "n", 8)
		wantOutOfBounds(t, errorOf(cl.IncrementWith(ctx, "n", 1, client.Max(8), client.WithFence("lock", grant.Token))), "n")
	})
}

// TestQuotaOnCountersAndLeasedKeys: a full quota lets a transaction count, but not create a counter. Among new leased keys, it exempts
// only those that are named after their lease.
func TestQuotaOnCountersAndLeasedKeys(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 1, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		put(t, cl, f.quotaKey(2, 0), "1")
		f.fillQuota(t)
		lease := grantLease(t, cl, time.Hour)

		for i, test := range []struct {
			op   client.Op
			want error
		}{
			{client.OpIncrement(f.quotaKey(2, 0), 1), nil},
			{client.OpIncrement(f.quotaKey(2, 1), 1), client.ErrQuota},
			{client.OpPut(fmt.Sprintf("q/lock/%x", lease), nil, client.WithLease(lease)), nil},
			{client.OpPut("q/seen/1798972801", nil, client.WithLease(lease)), client.ErrQuota},
		} {
			if _, err := cl.Txn(f.ctx, txnOf(client.OpIncrement(f.keyOn(1, "anchor"), 1), test.op)); !errors.Is(err, test.want) {
				t.Errorf("case %d: got %v, want %v", i, err, test.want)
			}
		}
	})
}
