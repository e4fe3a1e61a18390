package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// writeVariedKeys writes keys of all kinds: with a history, deleted, with any bytes, and with a lease. It returns the
// lease.
func writeVariedKeys(t *testing.T, cl *client.Client, rng *rand.Rand, keys int) (lease uint64) {
	t.Helper()
	ctx := timeoutContext(t, 5*time.Minute)
	lease, err := cl.Grant(ctx, time.Hour)
	if err != nil {
		t.Fatal(err)
	}

	var writers sync.WaitGroup
	for i := range keys {
		key := fmt.Sprintf("key%04d", i)
		if i%5 == 0 {
			key = fmt.Sprintf("%c%c\x00\xff%d", rng.IntN(256), rng.IntN(256), i)
		}
		value := make([]byte, rng.IntN(300))
		for i := range value {
			value[i] = byte(rng.IntN(256))
		}
		var opts []client.PutOption
		if i%20 == 7 {
			opts = append(opts, client.WithLease(lease))
		}

		writers.Go(func() {
			for n := range 1 + i%3 {
				if _, err := cl.Put(ctx, key, value[n*len(value)/3:], opts...); err != nil {
					t.Error(err)
				}
			}
			if i%10 == 3 {
				if _, err := cl.Delete(ctx, key); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	return lease
}

// backUp takes a backup.
func backUp(t *testing.T, cl *client.Client, to *archive.Archive) *archive.Manifest {
	t.Helper()
	m, err := to.Create(timeoutContext(t, recoverTimeout), archive.NewClusterSource(cl), archive.CreateOptions{Program: "test"})
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// TestRestoreRoundTrip copies keys by backups from 4 shards on 3 nodes to 7 shards on one node, and back. In the end,
// the hashes of the shards must be the same as at first. They include keys, values and revisions.
func TestRestoreRoundTrip(t *testing.T) {
	rng := seeded.Rand(t)
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		old := Start(t, Config{Shards: 4})
		defer old.Close()
		old.WaitReady(recoverTimeout, old.Names()...)
		cl := old.Connect("app", client.Config{})

		lease := writeVariedKeys(t, cl, rng, 400)
		leased := backUp(t, cl, store)
		if err := cl.Revoke(timeoutContext(t, recoverTimeout), lease); err != nil {
			t.Fatal(err)
		}
		first := backUp(t, cl, store)
		if leased.LeasedKeys == 0 || first.LeasedKeys != 0 || leased.KeyCount != first.KeyCount+leased.LeasedKeys {
			t.Errorf("%d of %d keys had a lease, and later %d of %d", leased.LeasedKeys, leased.KeyCount, first.LeasedKeys, first.KeyCount)
		}

		m, last := leased, (*archive.Manifest)(nil)
		for _, shape := range []Config{{Nodes: 1, Shards: 7}, {Nodes: 3, Shards: 4}} {
			c := Start(t, shape)
			defer c.Close()
			c.WaitReady(recoverTimeout, c.Names()...)
			cl := c.Connect("restorer", client.Config{})
			var granted []uint64
			opts := archive.RestoreOptions{OnGrant: func(lease uint64) { granted = append(granted, lease) }}
			done, err := store.Restore(timeoutContext(t, recoverTimeout), cl, m, opts)
			if err != nil || done.KeyCount != m.KeyCount || done.SkippedLeased != 0 {
				t.Fatalf("restored %+v, %v", done, err)
			}
			for _, lease := range granted {
				noError(t, cl.Revoke(t.Context(), lease))
			}
			m = backUp(t, cl, store)
			last = m
		}
		if !slices.Equal(last.Shards, first.Shards) {
			t.Errorf("after the round trip the shards have\n%+v, and had\n%+v", last.Shards, first.Shards)
		}
	})
}

// TestRestoreIntoUsedCluster checks that a restore into a cluster with other data is rejected. Afterwards, all shards must
// still work and have their history, even those that were empty, and the cluster's clock must not have advanced.
func TestRestoreIntoUsedCluster(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 7})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		c.MoveSlots(slot.SetOf(slot.Of([]byte("lonely"))), 1)
		cl := c.Connect("app", client.Config{})
		put(t, cl, "lonely", "")
		m := backUp(t, cl, store)
		if done, err := store.Restore(timeoutContext(t, recoverTimeout), cl, m, archive.RestoreOptions{}); err != nil || done.KeyCount != 1 {
			t.Errorf("restore into the unchanged cluster: %+v, %v", done, err)
		}

		before := put(t, cl, "lonely", "since")
		if _, err := store.Restore(timeoutContext(t, recoverTimeout), cl, m, archive.RestoreOptions{}); !errors.Is(err, client.ErrRefused) {
			t.Errorf("restored into a cluster with data: %v", err)
		}
		// Restore checks first, but data may arrive between its check and this call.
		if err := cl.Admin().BeginRestore(timeoutContext(t, recoverTimeout), before); !errors.Is(err, client.ErrRefused) {
			t.Errorf("closed a cluster with data: %v", err)
		}

		if elapsed := client.TimeOf(put(t, cl, "lonely", "after")).Sub(m.Time); elapsed > 10*time.Second {
			t.Errorf("rejected restores have advanced the cluster's clock by %v", elapsed)
		}
		for _, err := range cl.Range(timeoutContext(t, recoverTimeout), client.IncludeReserved(), client.AtRevision(before)) {
			if err != nil {
				t.Fatalf("a rejected restore has deleted history: %v", err)
			}
		}
		for i := range 20 {
			if _, err := cl.Put(timeoutContext(t, 10*time.Second), fmt.Sprint("key", i), nil); err != nil {
				t.Fatalf("after a restore that was rejected: %v", err)
			}
		}
	})
}

// TestRestoreRejectedByLease checks that a restore into a cluster without keys is rejected if there is a lease.
// Afterwards, all shards must still work and have their history, and the cluster's clock must not have advanced.
func TestRestoreRejectedByLease(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 7})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		put(t, cl, "lonely", "")
		m := backUp(t, cl, store)
		if _, err := cl.Delete(timeoutContext(t, recoverTimeout), "lonely"); err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Grant(timeoutContext(t, recoverTimeout), time.Hour); err != nil {
			t.Fatal(err)
		}

		if _, err := store.Restore(timeoutContext(t, recoverTimeout), cl, m, archive.RestoreOptions{}); !errors.Is(err, client.ErrRefused) {
			t.Errorf("restored into a cluster with a lease: %v", err)
		}

		if kv, err := cl.Get(timeoutContext(t, recoverTimeout), "lonely", client.AtRevision(m.Revision)); err != nil {
			t.Errorf("a rejected restore has deleted history: %v, %v", kv, err)
		}
		if elapsed := client.TimeOf(put(t, cl, "lonely", "after")).Sub(m.Time); elapsed > 10*time.Second {
			t.Errorf("a rejected restore has advanced the cluster's clock by %v", elapsed)
		}
		for i := range 20 {
			if _, err := cl.Put(timeoutContext(t, 10*time.Second), fmt.Sprint("key", i), nil); err != nil {
				t.Fatalf("after a restore that was rejected: %v", err)
			}
		}
	})
}

// TestRestoreRejectedDuringMoves checks that a restore into a cluster with a lease is rejected while slots move to new
// shards. Afterwards, all shards must still have their history.
func TestRestoreRejectedDuringMoves(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: restoreLatency})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		put(t, cl, "lonely", "")
		m := backUp(t, cl, store)
		if _, err := cl.DeleteAll(timeoutContext(t, recoverTimeout)); err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Grant(timeoutContext(t, recoverTimeout), time.Hour); err != nil {
			t.Fatal(err)
		}

		if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 3}, false); err != nil {
			t.Fatal(err)
		}
		if _, err := store.Restore(timeoutContext(t, recoverTimeout), cl, m, archive.RestoreOptions{}); !errors.Is(err, client.ErrRefused) {
			t.Errorf("restored into a cluster with a lease: %v", err)
		}

		for _, err := range cl.Range(timeoutContext(t, recoverTimeout), client.IncludeReserved(), client.AtRevision(m.Revision)) {
			if err != nil {
				t.Fatalf("a rejected restore has deleted history: %v", err)
			}
		}
	})
}

// TestRestoreUnderFaults interrupts a restore at any time, and crashes a node at the same time. A second attempt must
// finish the restore. Meanwhile, clients must see either no keys or all. Watches from before the restore must end
// with an error.
func TestRestoreUnderFaults(t *testing.T) {
	rng := seeded.Rand(t)
	store := archive.New(archive.FolderStore(t.TempDir()))
	var m *archive.Manifest
	synctest.Test(t, func(t *testing.T) {
		old := Start(t, Config{Nodes: 1, Shards: 4})
		defer old.Close()
		old.WaitReady(recoverTimeout, old.Names()...)
		cl := old.Connect("app", client.Config{})
		writeVariedKeys(t, cl, rng, 300)
		m = backUp(t, cl, store)
	})

	r := restoreRun{store: store, manifest: m}
	synctest.Test(t, r.run)
	total := r.elapsed
	t.Logf("without faults, the restore takes %v", total)

	steps := unlessShort(10, 4)
	for i := range steps {
		// Most interruptions are near the end, where the shards are opened in short steps.
		r.killAfter = total - total*time.Duration(i*i)/time.Duration(steps*steps) - time.Duration(rng.Int64N(int64(2*restoreLatency)))
		r.victim = fmt.Sprintf("n%d", 1+rng.IntN(3))
		t.Run(fmt.Sprintf("killed after %v with %s", r.killAfter, r.victim), func(t *testing.T) { synctest.Test(t, r.run) })
	}
}

const restoreLatency = 5 * time.Millisecond

// restoreRun is a restore into a new cluster.
type restoreRun struct {
	store     *archive.Archive
	manifest  *archive.Manifest
	killAfter time.Duration // until the first attempt is interrupted; 0: never
	victim    string        // node that crashes then
	elapsed   time.Duration // duration of the last attempt
}

func (r *restoreRun) run(t *testing.T) {
	c := Start(t, Config{Shards: 7, Latency: restoreLatency, Retention: shortRetention, MemtableBytes: memtableBytes})
	defer c.Close()
	c.WaitReady(recoverTimeout, c.Names()...)
	app := c.Connect("app", client.Config{})
	watching, stop := context.WithCancel(t.Context())
	var others sync.WaitGroup
	defer others.Wait()
	defer stop()
	others.Go(func() { r.checkCounts(watching, t, app) })
	var watchErr error
	watched := make(chan struct{})
	others.Go(func() {
		defer close(watched)
		for _, err := range app.Watch(watching, client.Progress(time.Second)) {
			watchErr = err
		}
	})
	time.Sleep(time.Second)

	if r.killAfter > 0 {
		ctx, cancel := context.WithTimeout(t.Context(), r.killAfter)
		_, err := r.store.Restore(ctx, c.Connect("first", client.Config{}), r.manifest, archive.RestoreOptions{})
		cancel()
		c.Crash(r.victim)
		t.Logf("the first attempt ends with %v", err)
	}

	began := time.Now()
	cl := c.Connect("second", client.Config{})
	done, err := r.store.Restore(timeoutContext(t, recoverTimeout), cl, r.manifest, archive.RestoreOptions{})
	if err != nil {
		t.Fatal(err)
	}
	r.elapsed = time.Since(began)
	if r.killAfter > 0 {
		c.StartNode(r.victim)
		c.WaitReady(recoverTimeout, c.Names()...)
	}

	if want := r.manifest.KeyCount; done.KeyCount != want {
		t.Errorf("restored %d keys, want %d", done.KeyCount, want)
	}
	r.compareWithBackup(t, cl)

	select {
	case <-watched:
	case <-time.After(recoverTimeout):
		t.Error("a watch from before the restore has not ended")
		stop()
		<-watched
	}
	if !errors.Is(watchErr, client.ErrCompacted) {
		t.Errorf("a watch from before the restore ended with %v", watchErr)
	}
	for _, err := range app.Watch(timeoutContext(t, recoverTimeout), client.FromRevision(r.manifest.Revision+1)) {
		if !errors.Is(err, client.ErrCompacted) {
			t.Errorf("a watch from a revision of the old cluster ended with %v", err)
		}
		break
	}

	for i := range 10 { // covers all shards
		res, err := app.Put(timeoutContext(t, recoverTimeout), fmt.Sprint("later", i), nil)
		if err != nil || res.Revision <= r.manifest.Revision+60_000<<12 {
			t.Errorf("a write gets revision %d, %v; the old cluster was at %d", res.Revision, err, r.manifest.Revision)
		}
	}
	if err := check.Replicas(timeoutContext(t, recoverTimeout), app); err != nil {
		t.Error(err)
	}
}

// checkCounts counts the keys until ctx ends. The count must change only once, from none to all.
func (r *restoreRun) checkCounts(ctx context.Context, t *testing.T, cl *client.Client) {
	last := uint64(0)
	for ctx.Err() == nil {
		callCtx, cancel := context.WithTimeout(ctx, time.Second)
		n, err := cl.Count(callCtx, client.To("later"))
		cancel()
		if err == nil && n.Count != last {
			if last != 0 || n.Count != r.countKeysBefore("later") {
				t.Errorf("there are %d keys, and were %d", n.Count, last)
			}
			last = n.Count
		}
		time.Sleep(time.Millisecond)
	}
}

// countKeysBefore returns how many of the restored keys are before a key.
func (r *restoreRun) countKeysBefore(end string) (n uint64) {
	for range r.store.Keys(context.Background(), r.manifest, "", end) {
		n++
	}
	return n
}

// compareWithBackup checks that the cluster has exactly the keys of the backup. Those with leases are rewritten.
func (r *restoreRun) compareWithBackup(t *testing.T, cl *client.Client) {
	t.Helper()
	var got []client.KeyValue
	for kv, err := range cl.Range(timeoutContext(t, recoverTimeout), client.IncludeReserved()) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, kv)
	}

	i := 0
	for l, err := range r.store.Keys(t.Context(), r.manifest, "", "") {
		if err != nil {
			t.Fatal(err)
		}
		want := client.KeyValue{Key: l.Key, Value: l.Value, CreateRevision: l.CreateRevision, ModRevision: l.ModRevision, Version: l.Version}
		if l.Lease != 0 && i < len(got) {
			if got[i].Lease == 0 {
				t.Errorf("%q has lost its lease", l.Key)
			}
			want = got[i]
			want.Key = l.Key
			want.Value = l.Value
		}
		if i >= len(got) || fmt.Sprint(got[i]) != fmt.Sprint(want) {
			t.Fatalf("key %d is not %+v", i, want)
		}
		i++
	}
	if i != len(got) {
		t.Errorf("%d keys are not in the backup", len(got)-i)
	}
}

// TestRestoreAfterNewShard checks that a restore into an empty cluster works immediately after a shard was added.
func TestRestoreAfterNewShard(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		old := Start(t, Config{Nodes: 1})
		defer old.Close()
		old.WaitReady(recoverTimeout, old.Names()...)
		cl := old.Connect("app", client.Config{})
		put(t, cl, "kept", "")
		m := backUp(t, cl, store)

		c := Start(t, Config{Nodes: 1})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl = c.Connect("restorer", client.Config{})
		if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 1}, false); err != nil {
			t.Fatal(err)
		}
		if err := check.AwaitShards(timeoutContext(t, recoverTimeout), cl, 1, 2, 3); err != nil {
			t.Fatal(err)
		}
		if done, err := store.Restore(timeoutContext(t, recoverTimeout), cl, m, archive.RestoreOptions{}); err != nil || done.KeyCount != 1 {
			t.Errorf("restored %+v, %v", done, err)
		}
		if _, err := cl.Get(timeoutContext(t, recoverTimeout), "kept"); err != nil {
			t.Error(err)
		}
	})
}

// TestOpenDuringRemoval opens all shards, as after a rejected restore, while one is being removed. That shard must not
// take back slots that it has handed over.
func TestOpenDuringRemoval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: 20 * time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Remove: []uint32{3}}, false); err != nil {
			t.Fatal(err)
		}

		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		for i := range 20 {
			wg.Go(func() {
				for n := int64(1); ctx.Err() == nil; n++ {
					if got, err := cl.Increment(timeoutContext(t, recoverTimeout), fmt.Sprint(i), 1); err != nil || got != n {
						t.Errorf("counter %d is %d, %v, want %d", i, got, err, n)
						return
					}
				}
			})
			wg.Go(func() {
				for ctx.Err() == nil {
					_ = cl.Admin().FinishRestore(ctx) // fails if the shard is gone
					time.Sleep(time.Millisecond)
				}
			})
		}

		if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2); err != nil {
			t.Error(err)
		}
		stop()
		wg.Wait()
	})
}
