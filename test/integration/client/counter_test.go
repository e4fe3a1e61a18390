package client_test

import (
	"context"
	"errors"
	"math"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestIncrement: a missing key counts as 0. A value that is not a number is rejected and not changed.
func TestIncrement(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()

		for _, step := range []struct{ delta, want int64 }{{5, 5}, {-7, -2}, {0, -2}, {math.MaxInt64, math.MaxInt64 - 2}} {
			if sum, err := cl.Increment(t.Context(), "n", step.delta); sum != step.want || err != nil {
				t.Errorf("%+d: %d, %v, want %d", step.delta, sum, err, step.want)
			}
		}

		for _, invalid := range []struct {
			value string
			delta int64
		}{{"many", 1}, {"", 1}, {"1.5", 1}, {"99999999999999999999", 1}, {"9223372036854775807", 1}, {"-9223372036854775807", -2}} {
			put, err := cl.Put(t.Context(), "text", []byte(invalid.value))
			if err != nil {
				t.Fatal(err)
			}
			if sum, err := cl.Increment(t.Context(), "text", invalid.delta); !errors.Is(err, client.ErrNotNumber) {
				t.Errorf("%q%+d: %d, %v", invalid.value, invalid.delta, sum, err)
			}
			if kv, err := cl.Get(t.Context(), "text"); kv.ModRevision != put.Revision || err != nil {
				t.Errorf("%q was changed: %+v, %v", invalid.value, kv, err)
			}
		}

		if _, err := cl.Put(t.Context(), "shell", []byte("41\r\n")); err != nil {
			t.Fatal(err)
		}
		if sum, err := cl.Increment(t.Context(), "shell", 1); sum != 42 || err != nil {
			t.Errorf("with a line break: %d, %v", sum, err)
		}
	})
}

// TestConcurrentIncrements: clients increment a counter concurrently, while requests and responses are lost or
// duplicated. Each increment is executed once, and no two return the same number.
func TestConcurrentIncrements(t *testing.T) {
	seed := seeded.Seed(t)
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		const clients, goroutines, increments = 5, 10, 4
		c.Net.SetDefaultLatency(time.Millisecond)
		p := startProxies(t, c, seed)
		defer p.close()
		p.setFaults(faultCounts{loseRequest: 20, loseReply: 50, duplicate: 100})

		began := time.Now()
		var (
			mu   sync.Mutex // guards seen
			seen = map[int64]bool{}
			wg   sync.WaitGroup
		)
		for i := range clients {
			cl, done := p.connect(t, "app"+strconv.Itoa(i), client.Config{AttemptTimeout: 500 * time.Millisecond})
			defer done()
			for range goroutines {
				wg.Go(func() {
					for range increments {
						sum, err := cl.Increment(timeoutContext(t, time.Hour), "hits", 1)
						mu.Lock()
						if seen[sum] || err != nil {
							t.Errorf("incremented to %d: %v", sum, err)
						}
						seen[sum] = true
						mu.Unlock()
					}
				})
			}
		}
		wg.Wait()

		const total = clients * goroutines * increments
		if !seen[total] || len(seen) != total {
			t.Errorf("%d different numbers, and %d is among them: %t", len(seen), total, seen[total])
		}
		t.Logf("%d increments took %v", total, time.Since(began))
	})
}

// TestSettleIncrement: if the response to an increment is lost, Settle returns the sum.
func TestSettleIncrement(t *testing.T) {
	seed := seeded.Seed(t)
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, seed)
		defer p.close()
		cl, done := p.connect(t, "app", client.Config{})
		defer done()

		for range 200 {
			// Repeat until the write's response is lost, rather than the read's.
			p.setFaults(faultCounts{loseReply: 500})
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := cl.Increment(ctx, "hits", 1)
			cancel()
			p.setFaults(faultCounts{})
			var lost *client.OutcomeUnknownError
			if !errors.As(err, &lost) {
				continue
			}

			s := mustSettle(t, lost)
			kv, err := cl.Get(t.Context(), "hits")
			if err != nil || !s.Executed || s.Sum == 0 || string(kv.Value) != strconv.FormatInt(s.Sum, 10) {
				t.Errorf("settled as %+v, and the key is %q, %v", s, kv.Value, err)
			}
			return
		}
		t.Error("no response to a write was lost")
	})
}

// TestIncrementWithLease: incrementing a counter keeps its lease. The counter is deleted with the lease, and the next
// increment starts from 0.
func TestIncrementWithLease(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		lease, err := cl.Grant(t.Context(), 5*time.Second)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Put(t.Context(), "window", []byte("0"), client.WithLease(lease)); err != nil {
			t.Fatal(err)
		}

		began := time.Now()
		for last := int64(0); ; time.Sleep(10 * time.Millisecond) {
			sum, err := cl.Increment(t.Context(), "window", 1)
			if err != nil {
				t.Fatal(err)
			}
			if sum <= last {
				break // the key was deleted, and counts from 0 again
			}
			last = sum
			if time.Since(began) > 20*time.Second {
				t.Fatalf("the counter outlived its lease: after 20 s it is %d", sum)
			}
		}
	})
}
