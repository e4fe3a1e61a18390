package sim

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/queue"
)

// oddQueueNames are names from whose queues a shard cannot take messages.
var oddQueueNames = map[string]string{"brace": "}odd", "long": strings.Repeat("x", limits.MaxQueueNameBytes+12)}

// storedQueue writes the keys of a queue directly, as they can be in stored data.
type storedQueue struct {
	t        *testing.T
	client   *client.Client
	prefix   queue.Prefix
	sequence uint64
}

func (s *storedQueue) position() string {
	s.sequence++
	return queue.Position(0 /* priority */, 0 /* revision */, s.sequence)
}

func (s *storedQueue) put(part, rest string, value []byte, opts ...client.PutOption) {
	noError(s.t, errorOf(s.client.Put(s.t.Context(), s.prefix.Key(part, rest), value, append(opts, client.AllowReserved())...)))
}

func (s *storedQueue) addWaiting(value string) {
	s.put(queue.Waiting, s.position(), queue.Encode(0 /* attempts */, []byte(value)))
}

// addTaken adds messages in one bucket that is named after a lease, and returns their IDs.
func (s *storedQueue) addTaken(ttl time.Duration, values ...string) (ids []string) {
	lease, err := s.client.Grant(s.t.Context(), ttl, client.ForLock(string(s.prefix)))
	noError(s.t, err)
	bucket := fmt.Sprintf("%x", lease)
	s.put(queue.Timers, bucket, nil, client.WithLease(lease))
	for _, value := range values {
		delivery := s.position() + ".1"
		s.put(queue.Taken, bucket+"/"+delivery, queue.Encode(1 /* attempts */, []byte(value)))
		ids = append(ids, bucket+"-"+delivery)
	}
	return ids
}

// addDelayed adds a message whose timer has lost its TTL, as after a restore, so that only its due time hides it.
func (s *storedQueue) addDelayed(delay time.Duration, value string) {
	bucket := queue.DelayedBucket(time.Now().Add(delay), 1 /* random */, "" /* timing */)
	s.put(queue.Timers, bucket, nil)
	s.put(queue.Taken, bucket+"/"+s.position()+".0", queue.Encode(0 /* attempts */, []byte(value)))
}

// TestStoredQueueIsDelivered: stored messages that wait, share a lease or are delayed are delivered on time, whatever the queue's name.
func TestStoredQueueIsDelivered(t *testing.T) {
	for kind, name := range map[string]string{"plain": "jobs", "brace": oddQueueNames["brace"], "long": oddQueueNames["long"]} {
		t.Run(kind, func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 3, SameDate: true}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
				ctx, q := t.Context(), s.Queue(name, concurrency.Visibility(time.Minute))
				stored := &storedQueue{t: t, client: s.Client(), prefix: queue.PrefixOf(name)}
				began := time.Now()
				ids := stored.addTaken(4*time.Second, "acked", "renewed", "expired")
				stored.addWaiting("waiting")
				// The longest names leave no space for the key of a delayed message.
				hasDelayed := kind != "long"
				if hasDelayed {
					stored.addDelayed(10*time.Second, "delayed")
				}
				popAndAck := func(value string, notBefore time.Duration) {
					t.Helper()
					m := popJob(t, q, value)
					if waited := time.Since(began); waited < notBefore {
						t.Errorf("%q came after %v, want at least %v", value, waited, notBefore)
					}
					noError(t, q.Ack(ctx, m.ID))
				}

				// The three messages share a timer, which this ack must not delete, and this renewal must not extend.
				noError(t, q.Ack(ctx, ids[0]))
				noError(t, q.Renew(ctx, ids[1]))
				popAndAck("waiting", 0)
				popAndAck("expired", 4*time.Second)
				if hasDelayed {
					popAndAck("delayed", 9*time.Second)
				}
				noError(t, q.Renew(ctx, ids[1]))
				if m, err := q.TryPop(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
					t.Fatalf("got %q and %v, want an empty queue", m.Value, err)
				}

				noError(t, q.Ack(ctx, ids[1]))
				if depth, err := q.Depth(ctx); err != nil || depth != (concurrency.Depth{}) {
					t.Errorf("got depth %+v and %v, want an empty queue", depth, err)
				}
			})
		})
	}
}

// TestOddQueueOnlyDrains: a queue with an odd name rejects pushes. Concurrent consumers get each stored message once per
// visibility timeout, until it becomes a dead letter.
func TestOddQueueOnlyDrains(t *testing.T) {
	for kind, name := range oddQueueNames {
		t.Run(kind, func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 3, Latency: time.Millisecond}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				ctx := t.Context()
				open := func() *concurrency.Queue {
					return s.Queue(name, concurrency.Visibility(10*time.Second), concurrency.MaxAttempts(2))
				}
				q, path := open(), "queues/"+url.PathEscape(name)
				if err := q.Push(ctx, nil); !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "use another name") {
					t.Errorf("push: got %v, want ErrInvalid with advice", err)
				}
				keyedRequest{line: "POST " + path}.want(t, c, "n1", http.StatusBadRequest)

				const messages = 10
				stored := &storedQueue{t: t, client: s.Client(), prefix: queue.PrefixOf(name)}
				for i := range messages {
					stored.addWaiting(fmt.Sprint(i))
				}
				for attempt, want := range []int64{messages, messages, 0} {
					var delivered atomic.Int64
					var consumers sync.WaitGroup
					for range 3 {
						consumers.Go(func() {
							for q := open(); errorOf(q.TryPop(ctx)) == nil; {
								delivered.Add(1)
							}
						})
					}
					consumers.Wait()
					if got := delivered.Load(); got != want {
						t.Fatalf("attempt %d: got %d deliveries, want %d", attempt+1, got, want)
					}
					time.Sleep(15 * time.Second)
				}

				dead, err := q.Dead(ctx, 0 /* limit */)
				if len(dead) != messages {
					t.Fatalf("got %d dead letters and %v, want %d", len(dead), err, messages)
				}
				noError(t, errorOf(q.RetryDead(ctx, dead[0].ID)))
				keyedRequest{key: "k", line: "POST " + path + "/pop?wait=5s"}.want(t, c, "n1", http.StatusOK)
			})
		})
	}
}
