package sim

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// valuesOfPages returns the values of a page and of all that follow it.
func valuesOfPages(t *testing.T, cl *client.Client, page client.Page, opts ...client.RangeOption) (values []string) {
	t.Helper()
	for {
		for _, kv := range page.KVs {
			values = append(values, string(kv.Value))
		}
		if page.NextToken == "" {
			return values
		}

		var err error
		page, err = cl.RangePage(t.Context(), append(slices.Clip(opts), client.PageToken(page.NextToken))...)
		noError(t, err)
	}
}

// TestStalePagesKeepMovedKeys: stale pages include keys that move to a shard whose last write is older than they are,
// whether or not the client already has the new map.
func TestStalePagesKeepMovedKeys(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		var want []string
		for i := range 20 {
			key := fmt.Sprintf("%02d%s", i, tagOnShard(m, uint32(1+i/10)))
			put(t, cl, key, key)
			want = append(want, key)
		}
		time.Sleep(2 * time.Second)

		opts := []client.RangeOption{client.Stale(), client.Limit(3)}
		early := c.Connect("early", client.Config{})
		first, err := early.RangePage(t.Context(), opts...)
		noError(t, err)
		removeShardAndWait(t, cl, 2, 1)

		for name, reader := range map[string]*client.Client{"old map": early, "new map": c.Connect("late", client.Config{})} {
			if got := valuesOfPages(t, reader, first, opts...); !slices.Equal(got, want) {
				t.Errorf("%s: got %q, want %q", name, got, want)
			}
		}
	})
}

// TestStalePagesShowWholeTransactions: a transaction that a shard resolves between two stale pages is in neither.
func TestStalePagesShowWholeTransactions(t *testing.T) {
	cfg := Config{Shards: 2, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepResolve {
			time.Sleep(2 * time.Second)
		}
	}}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		tag, value := tagOnShard(m, 2), []byte("new")
		put(t, cl, tag+"r/a", "old")
		put(t, cl, tag+"r/z", "old")
		_, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{
			client.OpPut(tagOnShard(m, 1), value), client.OpPut(tag+"r/a", value), client.OpPut(tag+"r/z", value),
		}})
		noError(t, err)

		// This raises the shard's revision above the unresolved transaction's.
		put(t, cl, tag+"unrelated", "")
		time.Sleep(time.Second)

		opts := []client.RangeOption{client.Prefix(tag + "r/"), client.Stale(), client.Limit(1)}
		first, err := cl.RangePage(t.Context(), opts...)
		noError(t, err)
		if first.Staleness < time.Second {
			t.Errorf("staleness: got %v, want at least the 1s since the commit", first.Staleness)
		}
		time.Sleep(5 * time.Second)
		if got, want := valuesOfPages(t, cl, first, opts...), []string{"old", "old"}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// TestStalePagesEndInOneSlot: a shard keeps its revision when the rest of the range narrows to one of its slots.
func TestStalePagesEndInOneSlot(t *testing.T) {
	cfg := Config{Shards: 2, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepResolve {
			time.Sleep(2 * time.Second)
		}
	}}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		tag, value := tagOnShard(m, 2), []byte("new")
		put(t, cl, tag+"a", "old")
		put(t, cl, tag+"z", "old")

		// Shard 1 decides, so its revision includes the transaction before that of shard 2 does.
		_, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{
			client.OpPut("outside"+tagOnShard(m, 1), value), client.OpPut(tag+"a", value), client.OpPut(tag+"z", value),
		}})
		noError(t, err)
		time.Sleep(time.Second)

		opts := []client.RangeOption{client.From(tag), client.Reverse(), client.Stale(), client.Limit(1)}
		first, err := cl.RangePage(t.Context(), opts...)
		noError(t, err)
		time.Sleep(5 * time.Second)
		if got, want := valuesOfPages(t, cl, first, opts...), []string{"old", "old"}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// TestPageTokenKeepsItsRevision: a token continues at its revision, even on a shard that is newer than the token, and rejects another.
func TestPageTokenKeepsItsRevision(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		const keys = 20
		for i := range keys {
			put(t, cl, fmt.Sprint(i), "old")
		}
		first, err := cl.RangePage(t.Context(), client.Limit(1))
		noError(t, err)

		_, _, err = cl.Admin().Reshard(t.Context(), client.ShardChange{Add: 1}, false)
		noError(t, err)
		noError(t, check.AwaitShards(timeoutContext(t, time.Minute), cl, 1, 2))
		var latest uint64
		for i := range keys {
			latest = put(t, cl, fmt.Sprint(i), "new")
		}

		if _, err := cl.RangePage(t.Context(), client.PageToken(first.NextToken), client.AtRevision(latest)); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("with another revision: got %v, want ErrInvalid", err)
		}
		got := valuesOfPages(t, c.Connect("reader", client.Config{}), first, client.AtRevision(first.Revision))
		if want := slices.Repeat([]string{"old"}, keys); !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// TestPageTokenOfIdleShard: a new token survives a slot move, although its shard's last write is older than the history.
func TestPageTokenOfIdleShard(t *testing.T) {
	cfg := Config{Shards: 2, Retention: shortRetention}
	cfg.Retention.History = 20 * time.Second
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		idle := tagOnShard(m, 2)
		put(t, cl, idle+"a", "a")
		put(t, cl, idle+"b", "b")
		for range 10 {
			time.Sleep(cfg.Retention.History / 4)
			put(t, cl, tagOnShard(m, 1), "")
		}

		first, err := cl.RangePage(t.Context(), client.Prefix(idle), client.Limit(1))
		noError(t, err)
		put(t, cl, idle+"b", "later")
		removeShardAndWait(t, cl, 1, 2)
		if got, want := valuesOfPages(t, cl, first, client.Prefix(idle)), []string{"a", "b"}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// TestPastRangeOnLaggingFollower: a range at a revision returns each key once, even from a follower that has missed a slot
// move, and with a map that has the new owner but not the old owner's new layout.
func TestPastRangeOnLaggingFollower(t *testing.T) {
	var metaLeader atomic.Value
	var copying, partitioned atomic.Bool
	cfg := Config{Shards: 4, OnTxnStep: func(node string, step shard.TxnStep) {
		for step == replica.StepCopied && node != metaLeader.Load() && !partitioned.Load() {
			copying.Store(true)
			time.Sleep(time.Millisecond)
		}
	}}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		meta, removed := c.leaderOfShard(0), 1
		metaLeader.Store(meta)
		for c.leaderOfShard(removed) == meta {
			removed++
		}
		source := c.leaderOfShard(removed)

		const keys = 60
		var revision uint64
		for i := range keys {
			revision = put(t, cl, fmt.Sprint("static/", i), "")
		}
		// A follower serves only revisions that its shard has passed.
		for i := range keys {
			put(t, cl, fmt.Sprint("later/", i), "")
		}
		time.Sleep(time.Second)

		_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{uint32(removed)}}, false)
		noError(t, err)
		for waiting := timeoutContext(t, 20*time.Second); !copying.Load(); time.Sleep(time.Millisecond) {
			noError(t, waiting.Err())
		}
		c.Net.Partition([]string{meta}, []string{source})
		partitioned.Store(true)
		time.Sleep(4 * time.Second)

		var readers sync.WaitGroup
		for i := range 4 {
			host := fmt.Sprint("reader", i)
			c.Net.Partition([]string{host}, c.NamesExcept(meta)) // the third node would relay to the source
			reader := c.Connect(host, client.Config{})
			readers.Go(func() {
				got, err := listKeys(timeoutContext(t, time.Minute), reader, "static/", client.AtRevision(revision))
				if len(got) != keys {
					t.Errorf("got %d keys and error %v, want %d keys", len(got), err, keys)
				}
			})
			// A count is not batched, so it can fall back to a follower.
			readers.Go(func() {
				got, err := reader.Count(timeoutContext(t, time.Minute), client.Prefix("static/"), client.AtRevision(revision))
				if got.Count != keys {
					t.Errorf("got the count %d and error %v, want %d", got.Count, err, keys)
				}
			})
		}

		time.Sleep(10 * time.Second)
		c.Net.Heal()
		readers.Wait()
	})
}

// TestTxRangeIgnoresWritesInLoop: Tx.Range shows the transaction's writes from before the loop, and none from within it.
func TestTxRangeIgnoresWritesInLoop(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		put(t, cl, "a", "stored")
		put(t, cl, "b", "stored")

		var got []string
		_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
			got = nil
			noError(t, tx.Put("c", []byte("before")))
			noError(t, tx.Put("d", []byte("before")))
			for kv, err := range tx.Range() {
				noError(t, err)
				got = append(got, string(kv.Value))
				noError(t, tx.Put("b", []byte("within")))
				noError(t, tx.Put("c", []byte("within")))
				noError(t, tx.Delete("d"))
			}
			return nil
		})
		noError(t, err)
		if want := []string{"stored", "stored", "before", "before"}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// TestListResumesAfterPrefixKey: a key that equals the prefix is not a directory, so a listing continues after it.
func TestListResumesAfterPrefixKey(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		put(t, cl, "users/", "")
		put(t, cl, "users/1", "")

		var got []string
		for entry, err := range cl.List(t.Context(), "users/", "users/") {
			noError(t, err)
			got = append(got, entry.Name)
		}
		if want := []string{"users/1"}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
