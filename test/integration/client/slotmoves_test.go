package client_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestCallsWhileSlotsMove: slots move to two new shards, and then a shard is removed, while clients make calls of every
// kind. No call fails or is executed twice, and none misses a key. 99 of 100 puts take at most 60 ms.
func TestCallsWhileSlotsMove(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{Timeout: time.Minute})
		defer done()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()

		var wg sync.WaitGroup
		var mu sync.Mutex // guards calls
		calls := make(map[string]int)
		// repeat makes a call until the test ends. n is how often it was made before.
		repeat := func(name string, call func(n int) error) {
			wg.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					if err := call(n); err != nil {
						t.Errorf("%s: %v", name, err)
						return
					}
					mu.Lock()
					calls[name]++
					mu.Unlock()
					time.Sleep(time.Millisecond)
				}
			})
		}

		var keys []string
		for i := range 200 {
			keys = append(keys, fmt.Sprintf("key/%03d", i))
		}
		putAll(t, cl, "x", keys...)
		put, err := cl.Put(ctx, "key/000", []byte("x"))
		if err != nil {
			t.Fatal(err)
		}
		checkKeys := func(name string, got []string) error {
			if !slices.Equal(got, keys) {
				return fmt.Errorf("%s has %d keys, want %d", name, len(got), len(keys))
			}
			return nil
		}

		var elapsed []time.Duration
		repeat("put", func(n int) error {
			began := time.Now()
			_, err := cl.Put(ctx, "put/"+strconv.Itoa(n), nil)
			elapsed = append(elapsed, time.Since(began))
			return ignoreIfDone(ctx, err)
		})

		repeat("get many", func(int) error {
			got, err := cl.GetMany(ctx, keys)
			if err == nil && len(got.KVs) != len(keys) {
				err = fmt.Errorf("%d keys, want %d", len(got.KVs), len(keys))
			}
			return ignoreIfDone(ctx, err)
		})

		for name, opts := range map[string][]client.RangeOption{"range": nil, "range at a revision": {client.AtRevision(put.Revision)}} {
			repeat(name, func(int) error {
				var got []string
				for kv, err := range cl.Range(ctx, append(opts, client.Prefix("key/"))...) {
					if err != nil {
						return ignoreIfDone(ctx, err)
					}
					got = append(got, kv.Key)
				}
				return checkKeys(name, got)
			})
		}

		repeat("pages", func(int) error {
			var got []string
			for token := ""; ; {
				page, err := cl.RangePage(ctx, client.Prefix("key/"), client.Limit(30), client.PageToken(token))
				if err != nil {
					return ignoreIfDone(ctx, err)
				}
				got = append(got, keysOf(page.KVs)...)
				token = page.NextToken
				if token == "" {
					return checkKeys("pages", got)
				}
			}
		})

		repeat("history", func(n int) error {
			for _, err := range cl.History(ctx, keys[n%len(keys)]) {
				return ignoreIfDone(ctx, err)
			}
			return errors.New("no versions")
		})

		// No transaction may write the keys of several ZooKeeper trees.
		deletes := map[string]string{"delete within a slot": "{d%d}/", "delete in all slots": "d/%d/", "delete in batches": "{zookeeper/%d/"}
		for name, prefix := range deletes {
			repeat(name, func(n int) error {
				prefix := fmt.Sprintf(prefix, n)
				for i := range 5 {
					if _, err := cl.Put(ctx, prefix+strconv.Itoa(i), nil, client.AllowReserved()); err != nil {
						return ignoreIfDone(ctx, err)
					}
				}
				res, err := cl.DeletePrefix(ctx, prefix)
				if err == nil && res.Deleted != 5 {
					err = fmt.Errorf("%d keys deleted, want 5", res.Deleted)
				}
				return ignoreIfDone(ctx, err)
			})
		}

		for name, prefix := range map[string]string{"txn within a slot": "{t%d}/", "txn in all slots": "t/%d/"} {
			repeat(name, func(n int) error {
				prefix := fmt.Sprintf(prefix, n)
				puts := []client.Op{client.OpPut(prefix+"a", nil, client.AllowReserved()), client.OpPut(prefix+"b", nil, client.AllowReserved())}
				if _, err := cl.Txn(ctx, client.Txn{Then: puts}); err != nil {
					return ignoreIfDone(ctx, err)
				}
				res, err := cl.Txn(ctx, client.Txn{
					If:   []client.Compare{client.IfNoneNewer(1<<62, client.Prefix(prefix)).Exactly(2)},
					Then: []client.Op{client.OpDeleteRange(client.Prefix(prefix)), client.OpCount(client.Prefix(prefix)), client.OpGet(prefix + "a")},
				})
				if err == nil && (!res.Succeeded || res.Results[0].Count != 2 || res.Results[1].Count != 0 || res.Results[2].KV != nil) {
					err = fmt.Errorf("answered %+v", res)
				}
				return ignoreIfDone(ctx, err)
			})
		}

		repeat("transact", func(n int) error {
			_, err := cl.Transact(ctx, func(tx *client.Tx) error {
				kv, err := tx.Get("sum")
				if err != nil && !errors.Is(err, client.ErrNotFound) {
					return err
				}
				if got, _ := strconv.Atoi(string(kv.Value)); got != n {
					return fmt.Errorf("the sum is %d, want %d", got, n)
				}
				return errors.Join(tx.Put("sum", []byte(strconv.Itoa(n+1))), tx.Put("other/"+strconv.Itoa(n), nil))
			})
			return ignoreIfDone(ctx, err)
		})

		leases := make([]uint64, 20)
		for i := range leases {
			leases[i] = grantLease(t, cl, 10*time.Second)
			if _, err := cl.Put(ctx, "leased/"+strconv.Itoa(i), nil, client.WithLease(leases[i])); err != nil {
				t.Fatal(err)
			}
		}
		repeat("keep alive", func(n int) error {
			_, err := cl.KeepAlive(ctx, leases[n%len(leases)])
			return ignoreIfDone(ctx, err)
		})
		repeat("leases", func(int) error {
			got, err := cl.Leases(ctx)
			if err == nil && len(got) < len(leases) {
				err = fmt.Errorf("%d leases, want %d", len(got), len(leases))
			}
			return ignoreIfDone(ctx, err)
		})

		repeat("lock", func(n int) error {
			name := "lock/" + strconv.Itoa(n%10)
			held, err := cl.AcquireLock(ctx, name, client.LockRequest{TTL: 10 * time.Second})
			if err == nil && !held.Granted {
				err = errors.New("not granted")
			}
			if err == nil {
				err = cl.ReleaseLock(ctx, name, held.Token)
			}
			return ignoreIfDone(ctx, err)
		})

		for _, change := range []struct {
			client.ShardChange
			want []uint32
		}{{client.ShardChange{Add: 2}, []uint32{1, 2, 3, 4}}, {client.ShardChange{Remove: []uint32{1}}, []uint32{2, 3, 4}}} {
			if _, _, err := cl.Admin().Reshard(ctx, change.ShardChange, false); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitShards(timeoutContext(t, time.Hour), cl, change.want...); err != nil {
				t.Fatal(err)
			}
		}
		stop()
		wg.Wait()

		slices.Sort(elapsed)
		t.Logf("calls: %v; the slowest puts took %v", calls, elapsed[max(len(elapsed)-20, 0):])
		if longest := elapsed[len(elapsed)-1-len(elapsed)/100]; longest > 60*time.Millisecond {
			t.Errorf("the slowest 1%% of the puts took %v or more", longest)
		}
		for i := range leases {
			if _, err := cl.Get(t.Context(), "leased/"+strconv.Itoa(i)); err != nil {
				t.Errorf("a key is gone although its lease was renewed: %v", err)
			}
		}
	})
}

// ignoreIfDone returns err, or nil if ctx has ended, because a call that was interrupted by the end of the test may fail.
func ignoreIfDone(ctx context.Context, err error) error {
	select {
	case <-ctx.Done():
		return nil
	default:
		return err
	}
}

// evenSlotsOf returns the slots of a shard whose numbers are even.
func evenSlotsOf(t *testing.T, cl *client.Client, shard uint32) *slot.Set {
	t.Helper()
	m, err := cl.Admin().ClusterMap(timeoutContext(t, time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	set := new(slot.Set)
	for slotID, owner := range m.Owners {
		if owner == shard && slotID%2 == 0 {
			set.Add(uint16(slotID))
		}
	}
	return set
}

// putAll puts keys with the same value, in parallel.
func putAll(t *testing.T, cl *client.Client, value string, keys ...string) {
	t.Helper()
	var wg sync.WaitGroup
	for chunk := range slices.Chunk(keys, 100) {
		wg.Go(func() {
			for _, key := range chunk {
				if _, err := cl.Put(timeoutContext(t, time.Minute), key, []byte(value)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
}

// TestReadsAcrossSlotMove: slots move between shards while a client is in the middle of a range, of a page and of a
// watch. The range returns each key once, as it was when the range began, and the watch returns each change once.
func TestReadsAcrossSlotMove(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		other, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)
		var keys []string
		for i := range 400 {
			keys = append(keys, strconv.Itoa(1000+i))
		}
		long := strings.Repeat("old", 3000) // so long that most of the range is still on the nodes when the slots move
		putAll(t, cl, long, keys...)

		changes := make(map[string][]string) // values by key, in the order of the watch
		var last uint64
		var watching sync.WaitGroup
		watching.Go(func() {
			for u, err := range other.Watch(ctx, client.Initial()) {
				if err != nil {
					t.Error(err)
					return
				}
				for _, e := range u.Events {
					if !u.Initial && e.KV.ModRevision <= last {
						t.Errorf("%s at revision %d came after revision %d", e.KV.Key, e.KV.ModRevision, last)
					}
					changes[e.KV.Key] = append(changes[e.KV.Key], string(e.KV.Value[:min(3, len(e.KV.Value))]))
					if e.Deleted && e.KV.Key == "last" {
						return
					}
				}
				last = max(last, u.Revision)
			}
		})

		page, err := cl.RangePage(ctx, client.Limit(10))
		if err != nil {
			t.Fatal(err)
		}

		var read, back []string
		for kv, err := range cl.Range(ctx, client.Reverse()) {
			if err != nil {
				t.Fatal(err)
			}
			back = append(back, kv.Key+string(kv.Value[:3]))
			if len(back) == 10 {
				for kv, err := range cl.Range(ctx) {
					if err != nil {
						t.Fatal(err)
					}
					read = append(read, kv.Key+string(kv.Value[:3]))
					if len(read) == 10 {
						c.MoveSlots(evenSlotsOf(t, cl, 1), 2)
						putAll(t, other, "new", keys...)
					}
				}
			}
		}

		slices.Reverse(back)
		want := make([]string, len(keys))
		for i, key := range keys {
			want[i] = key + "old"
		}
		if !slices.Equal(read, want) || !slices.Equal(back, want) {
			t.Errorf("the ranges have %d and %d keys, want %d with their old values", len(read), len(back), len(want))
		}

		next, err := cl.RangePage(ctx, client.Limit(10), client.PageToken(page.NextToken))
		if err != nil || next.Revision != page.Revision || fmt.Sprint(keysOf(next.KVs)) != fmt.Sprint(keys[10:20]) || string(next.KVs[0].Value) != long {
			t.Errorf("the second page has %q at %d, the first was at %d: %v", keysOf(next.KVs), next.Revision, page.Revision, err)
		}
		if n, err := cl.Count(ctx); err != nil || n.Count != uint64(len(keys)) {
			t.Errorf("%d keys, want %d: %v", n.Count, len(keys), err)
		}

		if res, err := cl.DeleteRange(ctx, "1", "9"); err != nil || res.Deleted != uint64(len(keys)) {
			t.Errorf("%d keys deleted, want %d: %v", res.Deleted, len(keys), err)
		}
		putAll(t, cl, "", "last")
		if _, err := cl.Delete(ctx, "last"); err != nil {
			t.Fatal(err)
		}

		watching.Wait()
		for _, key := range keys {
			if fmt.Sprintf("%q", changes[key]) != `["old" "new" ""]` {
				t.Fatalf("the watch returned the values %q for %s", changes[key], key)
			}
		}
	})
}

func keysOf(kvs []client.KeyValue) (keys []string) {
	for _, kv := range kvs {
		keys = append(keys, kv.Key)
	}
	return keys
}

// TestRangesOfMovingSlots: clients write keys and read them back by ranges within single slots, while the slots move to
// new shards and back. Each range has all keys with their last values.
func TestRangesOfMovingSlots(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{Timeout: time.Minute})
		defer done()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()

		const keys = 3
		var wg sync.WaitGroup
		for i := range 50 {
			prefix := fmt.Sprintf("{%d}/", i)
			wg.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					if _, err := cl.Put(ctx, prefix+strconv.Itoa(n%keys), []byte(strconv.Itoa(n))); ignoreIfDone(ctx, err) != nil {
						t.Error(err)
						return
					}

					for range 5 {
						page, err := cl.RangePage(ctx, client.Prefix(prefix))
						if ctx.Err() != nil {
							return
						}
						if err != nil || len(page.KVs) != min(n+1, keys) || string(page.KVs[n%keys].Value) != strconv.Itoa(n) {
							t.Errorf("%s after write %d: %v, %v", prefix, n, page.KVs, err)
							return
						}
					}
				}
			})
		}

		for _, change := range []client.ShardChange{{Add: 3}, {Remove: []uint32{1, 2}}} {
			if _, _, err := cl.Admin().Reshard(ctx, change, false); err != nil {
				t.Fatal(err)
			}
			want := []uint32{1, 2, 3, 4}
			if change.Add == 0 {
				want = want[2:]
			}
			if err := check.AwaitShards(timeoutContext(t, time.Hour), cl, want...); err != nil {
				t.Fatal(err)
			}
		}
		stop()
		wg.Wait()
	})
}
