package sim

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// requestsDuring returns how many requests of some methods the nodes complete while work runs.
func requestsDuring(t *testing.T, c *Cluster, work func(), methods ...string) int {
	count := func() (n int) {
		for _, registry := range c.registries {
			families, err := registry.Gather()
			noError(t, err)
			for _, family := range families {
				for _, m := range family.GetMetric() {
					if family.GetName() == "kvd_request_duration_seconds" && slices.Contains(methods, m.GetLabel()[1].GetValue()) {
						n += int(m.GetHistogram().GetSampleCount())
					}
				}
			}
		}
		return n
	}
	before := count()
	work()
	return count() - before
}

// putNumbered writes n keys, and returns them in order.
func putNumbered(t *testing.T, cl *client.Client, prefix string, n int, value string) (keys []string) {
	var txn client.Txn
	for i := range n {
		keys = append(keys, fmt.Sprintf("%s%03d", prefix, i))
		txn.Then = append(txn.Then, client.OpPut(keys[i], []byte(value)))
	}
	_, err := cl.Txn(t.Context(), txn)
	noError(t, err)
	time.Sleep(100 * time.Millisecond)
	return keys
}

// hammer writes each key in a closed loop until stop is called.
func hammer(t *testing.T, c *Cluster, keys ...string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	cl := c.Connect("hammer", client.Config{})
	var writers sync.WaitGroup
	for _, key := range keys {
		writers.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
				if _, err := cl.Put(t.Context(), key, nil); err != nil {
					t.Error(err)
				}
			}
		})
	}
	time.Sleep(20 * time.Millisecond)
	return func() {
		cancel()
		writers.Wait()
	}
}

func connectDistant(c *Cluster, host string, cfg client.Config) *client.Client {
	for _, name := range c.Names() {
		c.Net.SetLatency(host, name, 10*time.Millisecond)
	}
	return c.Connect(host, cfg)
}

func wantKeys(t *testing.T, cl *client.Client, want []string, prefix string, opts ...client.RangeOption) {
	t.Helper()
	got, err := listKeys(t.Context(), cl, prefix, opts...)
	noError(t, err)
	if !slices.Equal(got, want) {
		t.Errorf("got keys %q, want %q", got, want)
	}
}

// TestShortReadMessages: a short read takes one message per node, and a Transact one per read.
func TestShortReadMessages(t *testing.T) {
	withSettledCluster(t, Config{Shards: 6}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		keys, tagged := putNumbered(t, cl, "k/", 30, ""), putNumbered(t, cl, "{t}", 2, "")
		wantKeys(t, cl, keys, "k/")
		transact := func(keys []string) {
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				for _, key := range keys {
					_, err := tx.Get(key)
					noError(t, err)
				}
				return nil
			})
			noError(t, err)
		}

		for _, tc := range []struct {
			name string
			want int
			read func()
		}{
			{"list", 3, func() { wantKeys(t, cl, keys, "k/") }},
			{"snapshot", 3, func() { wantKeys(t, cl, keys, "k/", client.Snapshot()) }},
			{"tagged list", 1, func() { wantKeys(t, cl, tagged, "{t}") }},
			{"count", 3, func() {
				if res, err := cl.Count(t.Context(), client.Prefix("k/")); res.Count != 30 {
					t.Errorf("got count %d (%v), want 30", res.Count, err)
				}
			}},
			{"get many", 3, func() {
				if res, err := cl.GetMany(t.Context(), keys); len(res.KVs) != 30 {
					t.Errorf("got %d keys (%v), want 30", len(res.KVs), err)
				}
			}},
			{"transact", 30, func() { transact(keys) }},
			{"tagged transact", 2, func() { transact(tagged) }},
		} {
			if got := requestsDuring(t, c, tc.read, "Batch", "Range", "Confirm", "Hold"); got != tc.want {
				t.Errorf("%s: got %d requests, want %d", tc.name, got, tc.want)
			}
		}
	})
}

// TestReadsBeyondFirstPage: results that do not fit into a batched read are complete.
func TestReadsBeyondFirstPage(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		keys := putNumbered(t, cl, "k/{t}", 300, strings.Repeat("v", 1000))
		wantKeys(t, cl, keys, "k/")
		wantKeys(t, cl, keys[:200], "k/", client.Limit(200))
		if res, err := cl.Count(t.Context(), client.Prefix("k/")); res.Count != 300 {
			t.Errorf("got count %d (%v), want 300", res.Count, err)
		}
		if res, err := cl.GetMany(t.Context(), append(keys, "missing")); len(res.KVs) != 300 {
			t.Errorf("got %d keys (%v), want 300", len(res.KVs), err)
		}
	})
}

// TestGetManyOnOneShard: hot keys of one shard are read without a latch, and the revision of idle ones covers the client's writes
// to other shards.
func TestGetManyOnOneShard(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		keys, elsewhere := putNumbered(t, cl, tagOnShard(m, 1), 2, ""), tagOnShard(m, 2)
		reader := connectDistant(c, "reader", client.Config{})
		put(t, reader, elsewhere, "")
		res, err := reader.GetMany(t.Context(), keys)
		noError(t, err)
		wantKeys(t, reader, []string{elsewhere}, elsewhere, client.AtRevision(res.Revision))

		defer hammer(t, c, keys[0])()
		put(t, cl, keys[1], "new")
		latches := requestsDuring(t, c, func() { res, err = reader.GetMany(t.Context(), keys) }, "Hold")
		if got := string(res.KVs[keys[1]].Value); got != "new" || latches != 0 {
			t.Errorf("got %q (%v) with %d latch requests, want the new value without any", got, err, latches)
		}
	})
}

// TestLimitIgnoresLaterKeys: a range with a limit neither validates nor latches the keys beyond those that it returns.
func TestLimitIgnoresLaterKeys(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		keys := putNumbered(t, cl, "k/", 7, "")
		defer hammer(t, c, keys[3])()
		for _, unary := range []bool{false, true} {
			reader := connectDistant(c, fmt.Sprint("reader-", unary), client.Config{Unary: unary})
			latches := requestsDuring(t, c, func() {
				wantKeys(t, reader, keys[:3], "k/", client.Limit(3))
				wantKeys(t, reader, []string{keys[6], keys[5], keys[4]}, "k/", client.Limit(3), client.Reverse())
			}, "Hold")
			if latches != 0 {
				t.Errorf("unary %t: got %d latch requests, want none", unary, latches)
			}

			// With the hot key, the range needs a latch.
			done := make(chan int, 1)
			go func() {
				done <- requestsDuring(t, c, func() { wantKeys(t, reader, keys[:4], "k/", client.Limit(4)) }, "Hold")
			}()
			for ; len(done) == 0; time.Sleep(5 * time.Millisecond) {
				began := time.Now()
				put(t, cl, keys[4], "")
				if took := time.Since(began); took > 15*time.Millisecond {
					t.Errorf("unary %t: a put beyond the limit took %v, want no delay", unary, took)
				}
			}
			if <-done == 0 {
				t.Errorf("unary %t: got no latch request for a hot key", unary)
			}
		}
	})
}

// TestLimitSeesAcknowledgedWrites: a range with a limit reflects what another client has just written, up to its last key.
func TestLimitSeesAcknowledgedWrites(t *testing.T) {
	delayDecision := func(_ string, step shard.TxnStep) {
		if step == twophase.StepSendDecision {
			time.Sleep(50 * time.Millisecond)
		}
	}
	withSettledCluster(t, Config{OnTxnStep: delayDecision}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		reader := c.Connect("reader", client.Config{})
		keys := putNumbered(t, cl, "k/", 40, "")
		for i := range 12 {
			want, opts := keys, []client.RangeOption{client.Limit(3)}
			if i%2 == 1 {
				want, opts = slices.Clone(keys), append(opts, client.Reverse())
				slices.Reverse(want)
			}
			wantKeys(t, reader, want[:3], "k/", opts...)

			// The first key makes most deletes wait as intents. The others are changes beyond the limit.
			deleted := want[i%3]
			ops := []client.Op{client.OpPut("other", nil), client.OpDelete(deleted)}
			for _, key := range want[10 : 10+i] {
				ops = append(ops, client.OpPut(key, nil))
			}
			_, err := cl.Txn(t.Context(), client.Txn{Then: ops})
			noError(t, err)
			wantKeys(t, reader, slices.Concat(want[:i%3], want[i%3+1:4]), "k/", opts...)
			put(t, cl, deleted, "")
		}
	})
}

// TestLimitedRevisionCoversRange: a caller that continues at the revision of a range with a limit sees all writes that were
// acknowledged before it. That is why such a range validates more than the keys that it returns.
func TestLimitedRevisionCoversRange(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		reader := c.Connect("reader", client.Config{})
		keys := putNumbered(t, cl, "k/", 40, "")
		wantKeys(t, reader, keys, "k/")

		put(t, cl, "k/y", "")
		var info client.RangeInfo
		wantKeys(t, reader, keys[:3], "k/", client.Limit(3), client.Info(&info))
		wantKeys(t, reader, []string{"k/y"}, "k/y", client.AtRevision(info.Revision))

		put(t, cl, "k/z", "")
		page, err := reader.RangePage(t.Context(), client.Prefix("k/"), client.Limit(3))
		noError(t, err)
		wantKeys(t, reader, []string{"k/z"}, "k/z", client.AtRevision(page.Revision))
	})
}

// TestValidatedReadOrder: a read that returns a write also returns an earlier one on another shard, even if both happen
// during its attempt, and only the later one is below its revision.
func TestValidatedReadOrder(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		keys := check.KeyPerShard(m, "k/")
		ahead := c.leaderOfShard(1)
		behind := c.leaderOfShard(2)
		reader, second := c.Connect("reader", client.Config{}), c.Connect("second", client.Config{})
		put(t, second, tagOnShard(m, 2), "")
		wantKeys(t, reader, nil, "k/")

		for _, host := range append(c.NamesExcept(behind), "reader") {
			c.Net.SetLatency(host, behind, 80*time.Millisecond)
		}
		time.Sleep(time.Second)
		c.JumpClock(ahead, time.Second)
		put(t, reader, tagOnShard(m, 1), "")

		var writers sync.WaitGroup
		defer writers.Wait()
		writers.Go(func() {
			time.Sleep(30 * time.Millisecond)
			put(t, cl, keys[1], "")
			put(t, second, keys[2], "")
		})
		got, err := listKeys(t.Context(), reader, "k/")
		noError(t, err)
		if slices.Equal(got, []string{keys[2]}) {
			t.Errorf("got %q, want the first write along with the second", got)
		}
	})
}

// TestReadOnlyTransactProgress: a read-only Transact succeeds on hot keys although it has more ranges than a latch may have, or
// reads other keys in each attempt.
func TestReadOnlyTransactProgress(t *testing.T) {
	for _, tc := range []struct {
		name, prefix string
		ranges       int
	}{
		{"many ranges, one shard", "{t}", 300},
		{"many ranges", "k/", 300},
		{"other keys, one shard", "{t}", 1},
		{"other keys", "k/", 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withSettledCluster(t, Config{Latency: 100 * time.Microsecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
				writer := c.Connect("writer", client.Config{})
				var writes sync.WaitGroup
				defer writes.Wait()

				runs := 0
				_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
					runs++
					if runs > 5 {
						t.Fatalf("got %d runs, want at most 5", runs)
					}
					for i := range tc.ranges {
						noError(t, readPrefixIn(tx, fmt.Sprint(tc.prefix, "cold/", i, "/")))
					}

					hot := tc.prefix + "hot/"
					if tc.ranges == 1 {
						hot += fmt.Sprint(runs)
					}
					noError(t, readPrefixIn(tx, hot))
					writes.Go(func() { put(t, writer, hot, "") })
					time.Sleep(20 * time.Millisecond)
					return nil
				})
				noError(t, err)
			})
		})
	}
}

// TestLargestLimit: a limit of math.MaxInt returns everything.
func TestLargestLimit(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for _, prefix := range []string{"k/", "{t}"} {
			keys := putNumbered(t, cl, prefix, 5, "")
			wantKeys(t, cl, keys, prefix, client.Limit(math.MaxInt))

			var got []string
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				got = nil
				noError(t, tx.Delete(keys[0]))
				for kv, err := range tx.Range(client.Prefix(prefix), client.Limit(math.MaxInt)) {
					if err != nil {
						return err
					}
					got = append(got, kv.Key)
				}
				return nil
			})
			if !slices.Equal(got, keys[1:]) {
				t.Errorf("got keys %q (%v), want %q", got, err, keys[1:])
			}
		}

		put(t, cl, concurrency.QueuePrefix("jobs")+"t/1", "")
		if names, _, err := concurrency.Queues(t.Context(), cl, math.MaxInt); len(names) != 1 {
			t.Errorf("got queues %q (%v), want jobs", names, err)
		}
	})
}

// TestValidatedReadTimeout: all attempts of a read share Config.Timeout.
func TestValidatedReadTimeout(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		const timeout = 500 * time.Millisecond
		keys := putNumbered(t, cl, "k/", 8, "")
		reader := c.Connect("reader", client.Config{Timeout: timeout})
		wantKeys(t, reader, keys, "k/")
		c.Net.SetLatency("reader", "n1", 200*time.Millisecond)
		c.Net.SetLatency("n1", "reader", 200*time.Millisecond)
		defer hammer(t, c, keys[0])()

		for name, read := range map[string]func() error{
			"get many": func() error { _, err := reader.GetMany(t.Context(), keys); return err },
			"count":    func() error { _, err := reader.Count(t.Context()); return err },
		} {
			began := time.Now()
			if err := read(); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: got %v, want a timeout", name, err)
			}
			// The client checks deadlines ten times per attempt.
			if took := time.Since(began); took > timeout+2*timing.ClientAttempt/10 {
				t.Errorf("%s took %v, want %v", name, took, timeout)
			}
		}
	})
}
