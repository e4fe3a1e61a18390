package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestDeleteTenthOfFullDisk fills a disk and deletes a tenth of the keys. Within a minute, the disk must take a
// quarter of the deleted amount again. Reads and deletes must always work, and no other key may be lost.
func TestDeleteTenthOfFullDisk(t *testing.T) {
	for _, size := range []int{100, 2 << 10, 8 << 10} {
		t.Run(fmt.Sprint(size, " bytes"), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { deleteTenthOfFullDisk(t, bytes.Repeat([]byte("v"), size)) })
		})
	}
}

func deleteTenthOfFullDisk(t *testing.T, value []byte) {
	disk := unlessShort(1<<30, 256<<20)
	c := Start(t, Config{Nodes: 1, Shards: 1, DiskSizes: map[string]int64{"n1": int64(disk)}})
	defer c.Close()
	c.WaitReady(20*time.Second, "n1")
	cl := c.Connect("client", client.Config{})

	keys, batch := 0, min(1000, 256<<10/len(value))
	fill := func(upTo int) {
		t.Helper()
		for keys < upTo {
			var puts []client.Op
			for i := range min(batch, upTo-keys) {
				puts = append(puts, client.OpPut(fmt.Sprintf("%d/%08d", (keys+i)%10, keys+i), value))
			}
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			_, err := cl.Txn(ctx, client.Txn{Then: puts})
			cancel()
			if errors.Is(err, client.ErrOverloaded) {
				return
			}
			if err != nil {
				t.Fatalf("put: %v", err)
			}
			keys += len(puts)
		}
	}

	checkKeys := func(want int) {
		t.Helper()
		n := 0
		for kv, err := range cl.Range(t.Context()) {
			if err != nil || !bytes.Equal(kv.Value, value) {
				t.Fatalf("read %q: %d bytes, %v", kv.Key, len(kv.Value), err)
			}
			n++
		}
		if n != want {
			t.Errorf("there are %d keys, want %d", n, want)
		}
	}

	fill(disk) // more keys than fit
	full := keys
	checkKeys(full)

	gone, err := cl.DeletePrefix(t.Context(), "3/")
	if err != nil {
		t.Fatalf("delete on a full disk: %v", err)
	}
	deleted := int(gone.Deleted)
	checkKeys(full - deleted)

	time.Sleep(time.Minute)
	fill(full + deleted/4)
	t.Logf("%d keys fill the disk, and %d more fit after %d were deleted; the lowest free space was %d MiB", full, keys-full, deleted, c.Disk("n1").MinFree()>>20)
	if keys < full+deleted/4 {
		t.Error("too few new keys fit after the deletion")
	}
	checkKeys(keys - deleted)
	if minFree := c.Disk("n1").MinFree(); minFree < 8<<20 {
		t.Errorf("the lowest free space was %d bytes", minFree)
	}
}

// TestSingleDeletesOnFullDisk fills a small disk with small keys, and deletes every fourth with a call of its own.
// The deletes need space for history and for changed pages. All of them must succeed, and the node must restart after
// a crash.
func TestSingleDeletesOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 4, DiskSizes: map[string]int64{"n1": unlessShort[int64](256<<20, 64<<20)}})
		defer c.Close()
		c.WaitReady(20*time.Second, "n1")
		cl := c.Connect("client", client.Config{})

		name := func(i int) string { return fmt.Sprintf("%016x", uint64(i)*0x9E3779B97F4A7C15) } // random order
		value := bytes.Repeat([]byte("v"), 100)
		keys := 0
		for {
			puts := make([]client.Op, 500)
			for i := range puts {
				puts[i] = client.OpPut(name(keys+i), value)
			}
			_, err := cl.Txn(timeoutContext(t, 10*time.Second), client.Txn{Then: puts})
			if errors.Is(err, client.ErrOverloaded) {
				break
			}
			if err != nil {
				t.Fatalf("put: %v", err)
			}
			keys += len(puts)
			time.Sleep(10 * time.Millisecond)
		}

		start := time.Now()
		var callers sync.WaitGroup
		for n := range 8 {
			callers.Go(func() {
				for i := n; i < keys/4 && !t.Failed(); i += 8 {
					time.Sleep(time.Millisecond)
					if _, err := cl.Delete(t.Context(), name(i)); err != nil {
						t.Errorf("delete %d of %d keys: %v", i, keys, err)
					}
				}
			})
		}
		callers.Wait()

		minFree := c.Disk("n1").MinFree()
		t.Logf("%d of %d keys were deleted within %v; the lowest free space was %d KiB", keys/4, keys, time.Since(start), minFree>>10)
		if minFree < 1<<20 {
			t.Error("there was less than 1 MiB of free space")
		}

		c.Crash("n1")
		c.StartNode("n1")
		c.WaitReady(20*time.Second, "n1")
		if n, err := cl.Count(t.Context()); err != nil || int(n.Count) != keys-keys/4 {
			t.Errorf("after a crash there are %+v, %v; want %d keys", n, err, keys-keys/4)
		}
	})
}
