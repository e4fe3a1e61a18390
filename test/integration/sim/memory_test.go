package sim

import (
	"bytes"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/harness/pressure"
)

// The memory budget of a node does not depend on the memory of the process.
func TestBudgetIgnoresHost(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(2 << 30))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 1})
		defer c.Close()
		if got, want := c.Node("n1").HeapLimit(), int64(3<<30); got != want {
			t.Errorf("got a heap limit of %d bytes, want %d", got, want)
		}
	})
}

// Concurrent writers and cross-shard ranges need several times the memory budget. All complete, and no client is
// disconnected, although each reads only one shard at a time.
func TestBurstsExceedMemoryBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys, keysPerTag, readers = 48, 6, 4
		c := Start(t, Config{Nodes: 1, Shards: 4, MaxMemory: 64 << 20, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		ctx, value := timeoutContext(t, time.Minute), make([]byte, 512<<10)
		writer := c.Connect("writer", client.Config{})
		var running sync.WaitGroup
		for i := range keys {
			running.Go(func() {
				if _, err := writer.Put(ctx, fmt.Sprintf("k/{%d}%d", i/keysPerTag, i), value); err != nil {
					t.Error(err)
				}
			})
		}
		running.Wait()

		for i := range readers {
			reader := c.Connect(fmt.Sprint("reader", i), client.Config{})
			running.Go(func() {
				got := 0
				for _, err := range reader.Range(ctx, client.Prefix("k/")) {
					if err != nil {
						t.Error(err)
					}
					got++
				}
				if got != keys {
					t.Errorf("got %d keys, want %d", got, keys)
				}
			})
		}
		running.Wait()

		if got := c.Node("n1").Memory().Disconnected(); got != 0 {
			t.Errorf("%d reading clients were disconnected, want 0", got)
		}
	})
}

// Writes that only wait for memory have a definite outcome, also behind each other on a stream. One that gets its memory in
// time arrives intact.
func TestWaitingWriteIsOverloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2, MaxMemory: 512 << 20, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		writer, value := c.Connect("writer", client.Config{}), bytes.Repeat([]byte("0123456"), 40_000)

		release := pressure.Exhaust(t, c.Node("n1").Memory(), memory.Requests)
		var running sync.WaitGroup
		for i := range 8 {
			running.Go(func() {
				_, err := writer.Put(timeoutContext(t, 3*time.Second), fmt.Sprint("k", i), value)
				if !errors.Is(err, client.ErrOverloaded) || errors.Is(err, client.ErrOutcomeUnknown) {
					t.Errorf("put %d: got %v, want overloaded", i, err)
				}
			})
		}
		running.Wait()

		time.AfterFunc(time.Second, release)
		ctx := timeoutContext(t, time.Minute)
		if _, err := writer.Put(ctx, "k", value); err != nil {
			t.Fatal(err)
		}
		page, err := writer.RangePage(ctx, client.Prefix("k"))
		if len(page.KVs) != 1 {
			t.Fatalf("got %d keys and error %v, want only the last one", len(page.KVs), err)
		}
		if !bytes.Equal(page.KVs[0].Value, value) {
			t.Error("the value differs from the one that was sent")
		}
	})
}
