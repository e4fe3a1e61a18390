package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/check"
)

// maxHandOverTime is how long a write may wait while its slot gets a new owner.
const maxHandOverTime = 50 * time.Millisecond

// TestMoveHardlyDelaysWrites adds four shards to a cluster with four, while clients write. No write may wait for longer
// than maxHandOverTime.
func TestMoveHardlyDelaysWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 4, Latency: time.Millisecond, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		ctx, stop := context.WithCancel(t.Context())
		type wait struct{ start, took time.Duration }
		began := time.Now()
		var mu sync.Mutex
		var waits []wait
		var writers sync.WaitGroup
		for i := range 32 {
			writers.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					start := time.Now()
					if _, err := cl.Put(timeoutContext(t, recoverTimeout), fmt.Sprint("key", i, "/", n%100), []byte("v")); err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					waits = append(waits, wait{start.Sub(began), time.Since(start)})
					mu.Unlock()
					time.Sleep(10 * time.Millisecond)
				}
			})
		}

		time.Sleep(5 * time.Second)
		from := time.Since(began)
		if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 4}, false); err != nil {
			t.Fatal(err)
		}
		if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2, 3, 4, 5, 6, 7, 8); err != nil {
			t.Fatal(err)
		}
		to := time.Since(began)
		stop()
		writers.Wait()

		for _, part := range []struct {
			name     string
			from, to time.Duration
		}{{"before", time.Second, from}, {"meanwhile", from, to}} {
			var latencies []time.Duration
			for _, w := range waits {
				if w.start >= part.from && w.start < part.to {
					latencies = append(latencies, w.took)
				}
			}
			slices.Sort(latencies)
			longest := latencies[len(latencies)-1]
			t.Logf("%s: %d puts in %v, p50 %v, p99 %v, longest %v",
				part.name, len(latencies), part.to-part.from, latencies[len(latencies)/2], latencies[len(latencies)*99/100], longest)
			if longest > maxHandOverTime {
				t.Errorf("a put waited for %v", longest)
			}
		}
	})
}

// TestMovePause pauses all changes for 25 minutes while slots are copied. Afterwards, the copy must continue where it
// stopped, and not start again.
func TestMovePause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var pieces atomic.Int64
		copied := make(chan struct{})
		c := Start(t, Config{
			Shards:  1,
			Latency: time.Millisecond,
			OnTxnStep: func(_ string, step shard.TxnStep) {
				if step == replica.StepCopied && pieces.Add(1) == 4 {
					close(copied)
					time.Sleep(time.Second) // the test pauses the changes now
				}
			},
		})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		const keys, size = 400, 10 << 10
		for i := range keys {
			if _, err := cl.Put(timeoutContext(t, recoverTimeout), fmt.Sprint("key", i), make([]byte, size)); err != nil {
				t.Fatal(err)
			}
		}

		if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 1}, false); err != nil {
			t.Fatal(err)
		}
		<-copied
		for _, paused := range []bool{true, false} {
			if _, _, err := cl.Admin().SetPolicy(timeoutContext(t, recoverTimeout), client.PolicyChange{Paused: &paused}, false); err != nil {
				t.Fatal(err)
			}
			if paused {
				time.Sleep(unlessShort(25*time.Minute, 2*time.Minute))
			}
		}
		if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2); err != nil {
			t.Error(err)
		}

		bytes := 0.0
		for _, name := range c.Names() {
			bytes += c.Metric(name, "kvd_move_bytes_total", "")
		}
		if limit := 0.6 * keys * size; bytes > limit {
			t.Errorf("%.0f bytes were copied, want %.0f at most", bytes, limit)
		}
	})
}

// TestCanceledCopyRestarts fills most disks of the old owner while slots are copied, so that it drops the history that the copy
// needs. The move finishes within seconds once there is space again. Reads, a watch and a backup see the changes that were
// made between the two attempts, and no leftovers of the first.
func TestCanceledCopyRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const diskSize, keys, fullFor = 1 << 30, 200, 30 * time.Second
		var pieces atomic.Int64
		copied := make(chan struct{})
		c := Start(t, Config{
			Nodes:     4,
			Shards:    2,
			Latency:   time.Millisecond,
			DiskSizes: map[string]int64{"n3": diskSize, "n4": diskSize}, // a majority of shard 2, but not of shard 1
			OnTxnStep: func(_ string, step shard.TxnStep) {
				if step == replica.StepCopied && pieces.Add(1) == 4 {
					close(copied)
					time.Sleep(fullFor + 5*time.Second) // the test fills the disks now
				}
			},
		})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes; a new leader would continue the paused copy
		cl, ctx := c.Connect("app", client.Config{}), timeoutContext(t, 5*time.Minute)

		want := make(map[string]int) // lengths of the values
		put := func(key string, size int) {
			want[key] = size
			if _, err := cl.Put(ctx, key, make([]byte, size)); err != nil {
				t.Fatal(err)
			}
		}
		for i := range keys {
			put(fmt.Sprint("key", i), 10<<10)
		}

		if _, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Remove: []uint32{2}}, false); err != nil {
			t.Fatal(err)
		}
		select {
		case <-copied:
		case <-time.After(recoverTimeout):
			t.Fatalf("%d pieces were copied within %v; want 4", pieces.Load(), recoverTimeout)
		}
		wantOwnedKeys(t, cl, keys)

		for i := 0; i < keys; i += 4 {
			delete(want, fmt.Sprint("key", i))
			if _, err := cl.Delete(ctx, fmt.Sprint("key", i)); err != nil {
				t.Fatal(err)
			}
			put(fmt.Sprint("key", i+1), 3)
		}

		// Without the pause, the replicas would leave the full nodes before the history is dropped.
		setPaused := func(paused bool) {
			if _, _, err := cl.Admin().SetPolicy(ctx, client.PolicyChange{Paused: &paused}, false); err != nil {
				t.Fatal(err)
			}
		}
		setPaused(true)
		c.Occupy("n3", diskSize-32<<20)
		c.Occupy("n4", diskSize-32<<20)
		time.Sleep(fullFor)
		c.Occupy("n3", 0)
		c.Occupy("n4", 0)
		setPaused(false)

		before, err := cl.Put(ctx, "key1", make([]byte, want["key1"]))
		if err != nil {
			t.Fatal(err)
		}
		if err := check.AwaitShards(timeoutContext(t, 30*time.Second), cl, 1); err != nil {
			t.Fatal(err)
		}

		put("last", 1)
		for update, err := range cl.Watch(ctx, client.FromRevision(before.Revision+1)) {
			if err != nil {
				t.Fatal(err)
			}
			if len(update.Events) == 0 {
				continue
			}
			if got := update.Events[0].KV.Key; got != "last" {
				t.Errorf("the first event of the watch is for %s, want the key last", got)
			}
			break
		}

		read, backedUp := make(map[string]int), make(map[string]int)
		for kv, err := range cl.Range(ctx) {
			if err != nil {
				t.Fatal(err)
			}
			read[kv.Key] = len(kv.Value)
		}
		backups := archive.New(archive.FolderStore(t.TempDir()))
		for v, err := range backups.Keys(ctx, backUp(t, cl, backups), "", "") {
			if err != nil {
				t.Fatal(err)
			}
			backedUp[v.Key] = len(v.Value)
		}
		for name, got := range map[string]map[string]int{"range": read, "backup": backedUp} {
			if !maps.Equal(got, want) {
				t.Errorf("the %s has %v, want %v", name, got, want)
			}
		}

		wantOwnedKeys(t, cl, uint64(len(want)))
		if err := check.Replicas(ctx, cl); err != nil {
			t.Error(err)
		}
	})
}

// wantOwnedKeys checks the sum of the key counts in the status. Some keys must be stored on two shards at that time.
func wantOwnedKeys(t *testing.T, cl *client.Client, want uint64) {
	t.Helper()
	status, err := cl.Admin().Status(timeoutContext(t, recoverTimeout))
	if err != nil {
		t.Fatal(err)
	}
	var owned, stored uint64
	for _, s := range status.Shards {
		if s.ID != 0 {
			owned += s.Keys
			stored += s.Replicas[0].Keys
		}
	}
	if owned != want {
		t.Errorf("the shards have %d keys, want %d", owned, want)
	}
	if stored <= want {
		t.Errorf("the shards store %d keys, want more than %d", stored, want)
	}
}
