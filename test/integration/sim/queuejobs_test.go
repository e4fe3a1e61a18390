package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

var errJobFailed = errors.New("the job failed")

func withJobQueue(t *testing.T, test func(t *testing.T, cl *client.Client, q *concurrency.Queue)) {
	t.Helper()
	withSettledCluster(t, Config{Nodes: 1, Shards: 2, SameDate: true}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		test(t, cl, s.Queue("jobs", concurrency.Visibility(6*time.Second)))
	})
}

func popJob(t *testing.T, q *concurrency.Queue, want string) concurrency.Message {
	t.Helper()
	m, err := q.Pop(timeoutContext(t, 10*time.Second))
	noError(t, err)
	if string(m.Value) != want {
		t.Fatalf("got the message %q, want %q", m.Value, want)
	}
	return m
}

func wantQueueDepth(t *testing.T, q *concurrency.Queue, want concurrency.Depth) {
	t.Helper()
	got, err := q.Depth(t.Context())
	noError(t, err)
	if got != want {
		t.Fatalf("got the depth %+v, want %+v", got, want)
	}
}

// TestJobBackoff: by default, a failing job is retried with exponential backoff, and others are delivered meanwhile.
func TestJobBackoff(t *testing.T) {
	withJobQueue(t, func(t *testing.T, _ *client.Client, q *concurrency.Queue) {
		ctx := t.Context()
		noError(t, q.Push(ctx, []byte("poison")))
		m := popJob(t, q, "poison")
		for _, want := range []time.Duration{time.Second, 2 * time.Second, 4 * time.Second} {
			noError(t, q.Push(ctx, []byte("good")))
			failed := time.Now()
			if err := q.Do(ctx, m, func(context.Context) error { return errJobFailed }); !errors.Is(err, errJobFailed) {
				t.Fatalf("got %v, want the job's error", err)
			}
			noError(t, q.Ack(ctx, popJob(t, q, "good").ID))

			m = popJob(t, q, "poison")
			if got := time.Since(failed); got < want || got > want*3/2+time.Second/2 {
				t.Errorf("attempt %d came after %v, want %v and up to 50%% of jitter", m.Attempts, got, want)
			}
		}
	})
}

// TestJobDelays: due messages are found among more than a page of later ones, and keep their priorities in a plain Queue.
func TestJobDelays(t *testing.T) {
	withJobQueue(t, func(t *testing.T, _ *client.Client, q *concurrency.Queue) {
		ctx := t.Context()
		const later = 600
		for range later {
			noError(t, q.PushWith(ctx, nil, concurrency.PushDelay(time.Hour)))
		}
		noError(t, q.PushWith(ctx, []byte("low"), concurrency.PushDelay(time.Millisecond)))
		noError(t, q.PushWith(ctx, []byte("high"), concurrency.PushDelay(time.Second), concurrency.Priority(9)))
		noError(t, q.PushWith(ctx, []byte("middle"), concurrency.Priority(5)))

		time.Sleep(2 * time.Second)
		for _, want := range []string{"high", "middle", "low"} {
			popJob(t, q, want)
		}
		wantQueueDepth(t, q, concurrency.Depth{Taken: 3, Delayed: later})
	})
}

// TestJobTransactions: pushes and acks take effect only with their transaction, pushes keep their order, and Do accepts an
// ack by its function.
func TestJobTransactions(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		noError(t, q.Push(t.Context(), []byte("first")))
		m := popJob(t, q, "first")
		const followUps = 5
		transact := func(ctx context.Context, result, want error) {
			_, err := cl.Transact(ctx, func(tx *client.Tx) error {
				for i := range followUps {
					noError(t, q.PushTx(tx, fmt.Append(nil, i)))
				}
				return errors.Join(q.AckTx(tx, m.ID), tx.Put("order", nil), result)
			})
			if !errors.Is(err, want) {
				t.Fatalf("got %v, want %v", err, want)
			}
		}

		transact(t.Context(), errJobFailed, errJobFailed)
		wantQueueDepth(t, q, concurrency.Depth{Taken: 1})
		noError(t, q.Do(t.Context(), m, func(ctx context.Context) error {
			time.Sleep(3 * time.Second) // a renewal moves the message
			transact(ctx, nil, nil)
			time.Sleep(3 * time.Second) // the next one misses it
			return ctx.Err()
		}))
		transact(t.Context(), nil, concurrency.ErrNotTaken)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: followUps})

		for i := range followUps {
			m = popJob(t, q, fmt.Sprint(i))
			if i%2 == 0 {
				noError(t, q.Renew(t.Context(), m.ID))
			}
			inFlight, ack, err := concurrency.AckOps(t.Context(), cl, []concurrency.JobOp{q.AckJobOp(m.ID)})
			noError(t, err)
			_, err = cl.Txn(t.Context(), client.Txn{If: inFlight, Then: ack})
			noError(t, err)
		}
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}

// TestJobBackoffWithFullQuota: a full queue rejects delayed pushes, but its consumers can still back off.
func TestJobBackoffWithFullQuota(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		ctx := t.Context()
		noError(t, q.Push(ctx, []byte("job")))
		_, err := cl.Admin().SetQuota(ctx, client.QuotaChange{Prefix: concurrency.QueuePrefix("jobs"), Bytes: new(uint64(10))})
		noError(t, err)
		time.Sleep(time.Minute)

		if err := q.PushWith(ctx, nil, concurrency.PushDelay(time.Second)); !errors.Is(err, client.ErrQuota) {
			t.Errorf("got %v, want ErrQuota", err)
		}
		noError(t, q.NackAfter(ctx, popJob(t, q, "job").ID, time.Second))
		popJob(t, q, "job")
	})
}

// TestJobDelaysWithSlowClock: the delayed messages of a producer whose clock is behind do not hide a message that is due.
func TestJobDelaysWithSlowClock(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		messages, timers := concurrency.DelayKeys("jobs")
		var pushes []client.Op
		for i := range 600 {
			bucket := fmt.Sprintf("%016x%08x", time.Now().Add(-time.Minute).UnixNano(), i)
			pushes = append(pushes,
				client.OpPut(fmt.Sprintf("%s%s/9%026x.0", messages, bucket, i), []byte("\x01\x00later"), client.AllowReserved()),
				client.OpPut(timers+bucket, nil, client.WithTTL(time.Hour), client.AllowReserved()))
		}
		_, err := cl.Txn(t.Context(), client.Txn{Then: pushes})
		noError(t, err)

		noError(t, q.PushWith(t.Context(), []byte("due"), concurrency.PushDelay(time.Second)))
		popJob(t, q, "due")
	})
}
