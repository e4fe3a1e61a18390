package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestDisksFillAndEmpty fills disks of random sizes and deletes keys again, while clients write and nodes restart.
// All disks must keep a reserve. In the end, all replicas must be equal and have all acknowledged keys.
func TestDisksFillAndEmpty(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 0))
	synctest.Test(t, func(t *testing.T) {
		sizes := map[string]int64{"n1": 1 << 30, "n2": 1 << 30, "n3": 1 << 30}
		for i := range 1 + random.IntN(3) {
			sizes[fmt.Sprint("n", i+1)] = int64(24+random.IntN(12)) << 20
		}
		t.Log(sizes)
		c := Start(t, Config{Shards: 1 + random.IntN(2), Retention: smallDiskRetention(), DiskSizes: sizes})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		cl := c.Connect("client", client.Config{})

		var kept []string // keys that were acknowledged and not deleted
		for round := range 3 {
			prefix := fmt.Sprint(round, "/")
			value := make([]byte, 1<<10<<random.IntN(8))
			var writers sync.WaitGroup
			var mu sync.Mutex // guards wrote
			var wrote []string
			for w := range 3 {
				writers.Go(func() {
					for i := range min(100, 6<<20/len(value)) {
						key := fmt.Sprintf("%s%d-%d", prefix, w, i)
						if putWithTimeout(cl, key, value, 2*time.Second) == nil {
							mu.Lock()
							wrote = append(wrote, key)
							mu.Unlock()
						}
						time.Sleep(20 * time.Millisecond)
					}
				})
			}

			time.Sleep(time.Duration(random.IntN(3000)) * time.Millisecond)
			if random.IntN(2) == 0 {
				name := fmt.Sprint("n", 1+random.IntN(3))
				c.StopNode(name)
				c.StartNode(name)
			}
			if round > 0 {
				if err := deletePrefixWithTimeout(cl, fmt.Sprint(round-1, "/"), time.Minute); err != nil {
					t.Errorf("delete in round %d: %v", round, err)
				}
			}
			writers.Wait()
			kept = wrote
		}

		gone := kept[:max(len(kept)-5, 0)] // the remaining keys must fit twice, for a snapshot
		for _, key := range gone {
			if _, err := cl.Delete(t.Context(), key); err != nil {
				t.Fatalf("delete: %v", err)
			}
		}

		time.Sleep(time.Minute) // Raft waits before it retries
		c.WaitReady(time.Minute, c.Names()...)
		for _, key := range kept[len(gone):] {
			if _, err := cl.Get(t.Context(), key); err != nil {
				t.Errorf("get %s: %v", key, err)
			}
		}
		checkReplicas(t, cl)
		for name := range sizes {
			if minFree := c.Disk(name).MinFree(); minFree <= 0 {
				t.Errorf("the files of %s exceeded its disk by %d bytes", name, -minFree)
			}
		}
	})
}

// deletePrefixWithTimeout deletes the keys with a prefix, and gives up after a timeout.
func deletePrefixWithTimeout(cl *client.Client, prefix string, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	_, err := cl.DeletePrefix(ctx, prefix)
	return err
}
