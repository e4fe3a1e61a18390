package queues

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
)

// startWaiters adds consumers that never take a message, and returns how many of them have been woken.
func startWaiters(ctx context.Context, t *testing.T, q *Queue, n int) *atomic.Int64 {
	count := new(atomic.Int64)
	for range n {
		w := q.Join()
		go func() {
			defer w.Leave()
			for ctx.Err() == nil {
				woken, err := w.Check(ctx)
				if err != nil && ctx.Err() == nil {
					t.Error(err)
				}
				if woken {
					count.Add(1)
					return
				}
				select {
				case <-w.Signal():
				case <-ctx.Done():
				}
			}
		}()
	}
	synctest.Wait()
	return count
}

func wantWoken(t *testing.T, woken *atomic.Int64, want int64) {
	t.Helper()
	synctest.Wait()
	if got := woken.Load(); got != want {
		t.Fatalf("%d consumers were woken, want %d", got, want)
	}
}

// TestMessageWakesOne: a message wakes the first consumer that still waits, and neither others nor those that arrive before its take.
func TestMessageWakesOne(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		ctx, leave := context.WithCancel(t.Context())
		startWaiters(ctx, t, q, 1)
		first := startWaiters(t.Context(), t, q, 1)
		leave()
		synctest.Wait()
		r.push(t, 0)
		wantWoken(t, first, 1)

		late := startWaiters(t.Context(), t, q, 10)
		wantTake(t, q, "0")
		time.Sleep(time.Minute)
		wantWoken(t, late, 0)
		r.push(t, 1)
		wantWoken(t, late, 1)
		if !q.HasIdleConsumers() {
			t.Error("got no idle consumers, want some")
		}
	})
}

// TestLostWaiters: a consumer behind any number of lost ones is woken within two rounds, even if a take hides the loss in the first.
func TestLostWaiters(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		lost, live := startWaiters(t.Context(), t, q, 1000), startWaiters(t.Context(), t, q, 1)
		r.push(t, 0)
		wantWoken(t, lost, 1)
		r.push(t, 1)
		wantWoken(t, lost, 2)
		wantTake(t, q, "0")

		time.Sleep(roundLength)
		wantWoken(t, lost, 3)
		time.Sleep(roundLength)
		wantWoken(t, live, 1)
	})
}

// TestWakeupForDeletedMessage: a wakeup whose message is gone does not delay the next one.
func TestWakeupForDeletedMessage(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		woken := startWaiters(t.Context(), t, q, 5)
		key := r.push(t, 0)
		wantWoken(t, woken, 1)
		r.execute(t, &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: key}}})
		wantTake(t, q, "")

		r.push(t, 1)
		wantWoken(t, woken, 2)
	})
}

// TestLockedMessageIsSkipped: an expired message whose ack is in doubt blocks no other, and wakes a consumer if the ack aborts.
func TestLockedMessageIsSkipped(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		r.push(t, 0)
		r.push(t, 1)
		wantTake(t, q, "0")
		r.locked.Store(true)
		r.expireDelivery(t, 0)
		wantTake(t, q, "1")

		woken := startWaiters(t.Context(), t, q, 1)
		time.Sleep(time.Minute)
		wantWoken(t, woken, 0)
		r.locked.Store(false)
		time.Sleep(roundLength)
		wantWoken(t, woken, 1)
		wantTake(t, q, "0")
	})
}
