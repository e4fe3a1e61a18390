package client_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestReadAtRevision: reads at a revision return the old values, in pages, too, while the keys change.
func TestReadAtRevision(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Minute)

		const keys = 10
		key := func(i int) string { return fmt.Sprintf("key%d", i) }
		putAll := func(value string) {
			t.Helper()
			for i := range keys {
				if _, err := cl.Put(ctx, key(i), []byte(value)); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(time.Second)
		}

		putAll("1")
		var info client.RangeInfo
		if err := lastError(cl.Range(ctx, client.Info(&info))); err != nil {
			t.Fatal(err)
		}
		oldRev := info.Revision
		putAll("2")

		asOf := func() client.ReadOption { return client.AtRevision(oldRev) }
		if kv, err := cl.Get(ctx, key(0), asOf()); err != nil || string(kv.Value) != "1" {
			t.Errorf("get: %+v, %v", kv, err)
		}

		var opts []client.RangeOption
		for seen := 0; seen < keys; {
			page, err := cl.RangePage(ctx, append(opts, asOf(), client.Limit(3))...)
			if err != nil || len(page.KVs) == 0 {
				t.Fatalf("page after %d keys: %v", seen, err)
			}
			for _, kv := range page.KVs {
				if kv.Key != key(seen) || string(kv.Value) != "1" {
					t.Errorf("key %d is %+v", seen, kv)
				}
				seen++
			}
			opts = []client.RangeOption{client.PageToken(page.NextToken)}
		}

		// A snapshot has everything that the same client has written before.
		for _, value := range []string{"3", "4", "5"} {
			putAll(value)
			got, err := cl.GetMany(ctx, []string{key(0), key(5), key(9)}, client.Snapshot())
			if err != nil || len(got.KVs) != 3 || string(got.KVs[key(9)].Value) != value {
				t.Errorf("many: %+v, %v", got, err)
			}
			for kv, err := range cl.Range(ctx, client.Snapshot()) {
				if err != nil || string(kv.Value) != value {
					t.Errorf("%+v, %v, want %s", kv, err, value)
				}
			}
		}

		conflicting := []client.ReadOption{client.Stale(), client.AtRevision(1)}
		_, getErr := cl.Get(ctx, key(0), conflicting[0], conflicting[1])
		_, manyErr := cl.GetMany(ctx, []string{key(0)}, conflicting[0], conflicting[1])
		_, countErr := cl.Count(ctx, conflicting[0], conflicting[1])
		for _, err := range []error{getErr, manyErr, countErr, lastError(cl.Range(ctx, conflicting[0], conflicting[1]))} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("stale and at a revision: %v", err)
			}
		}
	})
}

// TestReadCompactedRevision: reads at a revision succeed until the history is compacted. Then the error has the oldest
// revision that can still be read.
func TestReadCompactedRevision(t *testing.T) {
	const history = time.Minute
	retention := shard.DefaultRetention
	retention.History = history
	runInCluster(t, sim.Config{Retention: retention}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)
		put := func(value string) uint64 {
			t.Helper()
			res, err := cl.Put(ctx, "key", []byte(value))
			if err != nil {
				t.Fatal(err)
			}
			return res.Revision
		}

		first := put("1")
		put("2")
		if kv, err := cl.Get(ctx, "key", client.AtRevision(first)); err != nil || string(kv.Value) != "1" {
			t.Fatalf("before the compaction: %+v, %v", kv, err)
		}

		// Idle shards do not compact. The compacted revision rises with writes.
		for range 10 {
			time.Sleep(history / 4)
			put("3")
		}

		_, err := cl.Get(ctx, "key", client.AtRevision(first))
		var compacted *client.CompactedError
		if !errors.Is(err, client.ErrCompacted) || !errors.As(err, &compacted) || compacted.Oldest <= first {
			t.Fatalf("get at a compacted revision: %v", err)
		}
		if kv, err := cl.Get(ctx, "key", client.AtRevision(compacted.Oldest)); err != nil || string(kv.Value) != "3" {
			t.Fatalf("at the oldest revision: %+v, %v", kv, err)
		}
		for _, err := range cl.Range(ctx, client.AtRevision(first)) {
			if !errors.Is(err, client.ErrCompacted) {
				t.Fatalf("range at a compacted revision: %v", err)
			}
			return
		}
		t.Fatal("a range at a compacted revision ended without an error")
	})
}

// TestCompact: Compact deletes the history of all shards up to the given revision or age.
func TestCompact(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Minute)

		var revisions []uint64
		for round := range 3 {
			for i := range 20 {
				if _, err := cl.Put(ctx, fmt.Sprintf("key%d", i), []byte(strconv.Itoa(round))); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(time.Second)
			var info client.RangeInfo
			for _, err := range cl.Range(ctx, client.Info(&info)) {
				if err != nil {
					t.Fatal(err)
				}
			}
			revisions = append(revisions, info.Revision)
		}

		for _, invalid := range []client.Compaction{{Keep: -1}, {Keep: 1, Before: 1}} {
			if _, err := cl.Admin().Compact(ctx, invalid); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("compact %+v: %v", invalid, err)
			}
		}

		checkReadable := func(from int) {
			t.Helper()
			for round, rev := range revisions {
				n := 0
				var err error
				for kv, e := range cl.Range(ctx, client.AtRevision(rev)) {
					err = e
					if err == nil && string(kv.Value) == strconv.Itoa(round) {
						n++
					}
				}
				if round >= from && (err != nil || n != 20) {
					t.Errorf("at the end of round %d: %d keys, %v", round, n, err)
				}
				if round < from && !errors.Is(err, client.ErrCompacted) {
					t.Errorf("at the end of round %d: %v", round, err)
				}
			}
		}

		checkReadable(0)
		if oldest, err := cl.Admin().Compact(ctx, client.Compaction{Keep: time.Hour}); err != nil || oldest > revisions[0] {
			t.Errorf("keep an hour: oldest %d, %v", oldest, err)
		}
		checkReadable(0)
		if oldest, err := cl.Admin().Compact(ctx, client.Compaction{Before: revisions[1]}); err != nil || oldest > revisions[1] {
			t.Errorf("before %d: oldest %d, %v", revisions[1], oldest, err)
		}
		checkReadable(1)

		oldest, err := cl.Admin().Compact(ctx, client.Compaction{})
		if err != nil || oldest > revisions[2] {
			t.Errorf("all: oldest %d, %v", oldest, err)
		}
		checkReadable(2)

		for call, read := range map[string]func(rev uint64) error{
			"range": func(rev uint64) error { return lastError(cl.Range(ctx, client.AtRevision(rev))) },
			"page": func(rev uint64) error {
				_, err := cl.RangePage(ctx, client.AtRevision(rev))
				return err
			},
			"count": func(rev uint64) error {
				_, err := cl.Count(ctx, client.AtRevision(rev))
				return err
			},
			"get many": func(rev uint64) error {
				_, err := cl.GetMany(ctx, []string{"key1", "key2", "key3", "key4"}, client.AtRevision(rev))
				return err
			},
			"watch": func(rev uint64) error {
				ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
				defer cancel()
				err := lastError(cl.Watch(ctx, client.FromRevision(rev)))
				if errors.Is(err, context.DeadlineExceeded) {
					return nil
				}
				return err
			},
		} {
			var compacted *client.CompactedError
			if err := read(revisions[0]); !errors.As(err, &compacted) || compacted.Oldest != oldest {
				t.Errorf("%s at a compacted revision: %v, want oldest %d", call, err, oldest)
			}
			if err := read(oldest); err != nil {
				t.Errorf("%s at the oldest revision: %v", call, err)
			}
		}
	})
}

// lastError reads a sequence to its end, and returns its last error.
func lastError[V any](seq iter.Seq2[V, error]) (err error) {
	for _, err = range seq {
	}
	return err
}
