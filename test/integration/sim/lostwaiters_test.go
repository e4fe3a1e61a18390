package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
)

// maxLostWaitersDelay is how long the manual allows lost waiters to delay a live writer.
const maxLostWaitersDelay = 3 * time.Second

// repeat runs do in n loops until ctx is done.
func (f *txnFleet) repeat(ctx context.Context, n int, do func(i int)) {
	for i := range n {
		f.running.Go(func() {
			for sleepFor(ctx, rand.N(2*time.Millisecond)) {
				do(i)
			}
		})
	}
}

// TestLostWaitersCostNothing: hosts hang while their callers queue for a key.
func TestLostWaitersCostNothing(t *testing.T) {
	// Each case starts callers, and returns the hosts that are going to hang. Node n1 leads the keys' shard.
	type callers func(ctx context.Context, f *txnFleet, keys []string) (lost []string)
	inGo := func(hosts, each int) callers {
		return func(ctx context.Context, f *txnFleet, keys []string) (lost []string) {
			for i := range hosts {
				lost = append(lost, fmt.Sprint("lost", i))
				cl := f.Connect(lost[i], client.Config{})
				f.repeat(ctx, each, func(int) { _ = addOne(ctx, cl, 0, keys[0]) })
			}
			return lost
		}
	}
	overHTTP := func(count int, lost string) callers {
		return func(ctx context.Context, f *txnFleet, keys []string) []string {
			h := f.httpCaller("callers", "n2")
			f.repeat(ctx, count, func(int) { _, _ = h.increment(ctx, keys[0]) })
			return []string{lost}
		}
	}

	for name, start := range map[string]callers{
		"host":                        inGo(1, 32),
		"host with many callers":      inGo(1, 320),
		"hosts with many callers":     inGo(50, 6),
		"many hosts":                  inGo(50, 1),
		"gateway":                     overHTTP(32, "n2"),
		"gateway with many callers":   overHTTP(200, "n2"),
		"HTTP host":                   overHTTP(32, "callers"),
		"HTTP host with many callers": overHTTP(200, "callers"),
		"chain of keys": func(ctx context.Context, f *txnFleet, keys []string) []string {
			cl := f.Connect("lost", client.Config{})
			f.repeat(ctx, 64, func(i int) { _ = addOne(ctx, cl, 0, keys[i%32], keys[(i+1)%32]) })
			return []string{"lost"}
		},
		"two shards": func(ctx context.Context, f *txnFleet, keys []string) []string {
			cl := f.Connect("lost", client.Config{})
			f.repeat(ctx, 32, func(int) { _ = addOne(ctx, cl, 0, keys[0], f.keyOn(3, "other")) })
			return []string{"lost"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withZonedFleet(t, 1, func(t *testing.T, f *txnFleet) {
				var keys []string
				for i := range 32 {
					keys = append(keys, f.keyOn(1, fmt.Sprint("stock", i, "-")))
				}
				ctx, stop := context.WithCancel(f.ctx)
				defer stop()
				lost := start(ctx, f, keys)
				time.Sleep(3 * time.Second)
				put(t, f.clients[0], "other", "") // its age is now

				for _, host := range lost {
					f.Net.SetPaused(host, true)
					defer f.Net.SetPaused(host, false)
				}
				limit := maxLostWaitersDelay
				if slices.Equal(lost, []string{"callers"}) { // their gateway is alive, so only their latches count: two at most
					limit = 2*timing.TransactLatch(0) + 250*time.Millisecond
				}
				f.wantServed(limit, func(f *txnFleet, cl *client.Client) error {
					if _, err := cl.Increment(f.ctx, keys[0], 1); err != nil {
						return err
					}
					return addOne(f.ctx, cl, 0, keys[0])
				})
			})
		})
	}
}

// TestQueueDoesNotLengthenLatch: the time that a failed commit has waited for its key does not count toward the next latch.
func TestQueueDoesNotLengthenLatch(t *testing.T) {
	const queued = 400 * time.Millisecond
	withZonedFleet(t, 2, func(t *testing.T, f *txnFleet) {
		other := f.clients[0]
		put(t, other, "stock", "")
		attempts, began := 0, time.Now()
		_, err := f.clients[1].Transact(f.ctx, func(tx *client.Tx) error {
			if _, err := tx.Get("stock"); err != nil {
				return err
			}

			attempts++
			switch attempts {
			case 1: // the commit will wait, and then conflict
				put(t, other, "stock", "changed")
				held, _, err := other.Internal().LatchKeys(f.ctx, queued, "stock")
				noError(t, err)
				time.AfterFunc(queued, func() { _ = other.Internal().ReleaseLatch(f.ctx, held) })
			case 2: // this attempt hangs until its latch has expired: after the minimum of 0.5 s, and not four times the wait
				if waited := time.Since(began); waited < queued {
					t.Errorf("the first attempt took %v, want at least %v", waited, queued)
				}
				f.wantServed(2*queued, putBlindly("stock"))
			}
			return tx.Put("stock", nil)
		})
		if err != nil || attempts != 3 {
			t.Errorf("got %v after %d attempts, want success after 3", err, attempts)
		}
	})
}

// TestDismissedClientLosesNoAttempt: a Go client that is dismissed repeats its request for the latch, and not its function.
func TestDismissedClientLosesNoAttempt(t *testing.T) {
	withZonedFleet(t, 2, func(t *testing.T, f *txnFleet) {
		put(t, f.clients[0], "other", "")
		_, _, err := f.clients[0].Internal().LatchKeys(f.ctx, 0, "stock") // and never used
		noError(t, err)

		put(t, f.clients[1], "other", "")
		f.clients[0] = f.clients[1]
		f.wantServed(time.Second, func(f *txnFleet, cl *client.Client) error {
			held, _, err := cl.Internal().LatchKeys(f.ctx, 0, "stock")
			_ = cl.Internal().ReleaseLatch(f.ctx, held)
			return err
		})
	})
}

// TestDismissalsStarveNoCaller: an HTTP caller commits although others keep letting their latches expire.
func TestDismissalsStarveNoCaller(t *testing.T) {
	withZonedFleet(t, 1, func(t *testing.T, f *txnFleet) {
		f.repeat(f.ctx, 2, func(int) { _ = addOne(f.ctx, f.clients[0], 0, "stock") })
		quitter := f.httpCaller("quitters", "n3")
		f.repeat(f.ctx, 2, func(int) { quitter.awaitLatch(f.ctx, `{"then":[{"delete":{"key":"stock"}}]}`, 0, new(httpUpdate)) })
		time.Sleep(2 * time.Second)

		h := f.httpCaller("callers", "n2")
		for range 3 {
			if u, err := h.increment(timeoutContext(t, 10*time.Second), "stock"); err != nil {
				t.Fatalf("the request was not served in time: got %+v and error %v", u, err)
			}
		}
	})
}
