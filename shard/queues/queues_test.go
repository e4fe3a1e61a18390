package queues

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/noraft"
)

var jobs = queue.PrefixOf("jobs")

// testReplica is a shard whose timers expire only when the test says so.
type testReplica struct {
	*noraft.Shard
	now            time.Time
	elapsedMs      atomic.Uint64
	locked         atomic.Bool // a prepared transaction writes all taken messages
	beforeProposal func(*logpb.Command)
}

func (r *testReplica) ProposeInTurn(ctx context.Context, g *logpb.Group, _ uint64) (*fsm.Outcome, error) {
	r.beforeProposal(g.Commands[0])
	return r.ProposeFirst(ctx, 0 /* term */, g, nil /* accesses */)
}

func (r *testReplica) HasConflict(uint64, ...conflict.Access) bool { return r.locked.Load() }

func (r *testReplica) execute(t *testing.T, c *logpb.Command) {
	t.Helper()
	if _, err := r.Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{c}}, 0 /* above */); err != nil {
		t.Fatal(err)
	}
}

func (r *testReplica) putMessage(t *testing.T, key []byte, payload string) {
	r.execute(t, &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: queue.Encode(0, []byte(payload))}}})
}

// push adds message number i, and returns its key.
func (r *testReplica) push(t *testing.T, i int) []byte {
	key := []byte(jobs.Key(queue.Waiting, queue.Position(0, 1, uint64(i))))
	r.putMessage(t, key, fmt.Sprint(i))
	return key
}

func (r *testReplica) expire(t *testing.T, timer []byte) {
	r.elapsedMs.Add(2000)
	r.execute(t, &logpb.Command{Op: &logpb.Command_ExpireKeys{ExpireKeys: &logpb.ExpireKeys{Keys: [][]byte{timer}}}})
}

// expireDelivery ends the visibility timeout of the first delivery of message number i.
func (r *testReplica) expireDelivery(t *testing.T, i int) {
	r.expire(t, []byte(jobs.Key(queue.Timers, queue.OwnBucket(queue.Position(0, 1, uint64(i))+".1"))))
}

// withQueue runs a test in virtual time, on a queue that tracks only four buckets.
func withQueue(t *testing.T, test func(*testing.T, *testReplica, *Queue)) {
	synctest.Test(t, func(t *testing.T) {
		r := &testReplica{now: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC), beforeProposal: func(*logpb.Command) {}}
		qs := New(r, func() uint64 { return revision.FromTime(r.now) }, maxBuckets/4)
		r.Shard = noraft.New(t, 1, func(s *noraft.Shard, cfg *fsm.Config) {
			s.Run = func(context.Context, uint64) {}
			s.LeaseClock = func(uint64) uint64 { return 1 + r.elapsedMs.Load() }
			cfg.OnQueueChanges = qs.OnChanges
		}).Shard(1)
		r.Elect()
		defer r.Depose()

		q := qs.Open(jobs)
		defer q.Close()
		test(t, r, q)
	})
}

// take returns the payload of the next message, or "" if there is none.
func take(t *testing.T, q *Queue) string {
	t.Helper()
	op := &logpb.Take{Prefix: []byte(jobs), Count: 1, Timer: &logpb.KeyTTL{TtlMs: 1000}}
	out, err := q.Take(t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Take{Take: op}}}}, false /* always */)
	if err != nil {
		t.Fatal(err)
	}
	if out == nil {
		return ""
	}

	from, to := jobs.Range(queue.Taken)
	page, err := q.queues.replica.Store().Range(t.Context(), store.RangeOptions{Start: []byte(from), End: []byte(to)})
	if err != nil {
		t.Fatal(err)
	}
	for _, v := range page.Versions {
		if _, payload, _ := queue.Decode(v.Value); v.ModRevision == out.Revision {
			return string(payload)
		}
	}
	return "none, at the cost of a log command"
}

func wantTake(t *testing.T, q *Queue, want string) {
	t.Helper()
	if got := take(t, q); got != want {
		t.Fatalf("got the message %q, want %q", got, want)
	}
}

// TestExpiredOrder: expired messages that exceed the tracked buckets are not overtaken by those that expire later.
func TestExpiredOrder(t *testing.T) {
	const backlog = 20
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		for i := range 2 * backlog {
			r.push(t, i)
			wantTake(t, q, fmt.Sprint(i))
		}
		for i := range backlog {
			r.expireDelivery(t, i)
		}
		for i := range backlog {
			r.expireDelivery(t, backlog+i)
			wantTake(t, q, fmt.Sprint(i))
		}
	})
}

// TestQueueInUseIsNotEvicted: a push wakes a waiting consumer however many other queues have been used meanwhile, even if its
// queue was once unused.
func TestQueueInUseIsNotEvicted(t *testing.T) {
	for _, reset := range []bool{false, true} {
		t.Run(fmt.Sprint("reset=", reset), func(t *testing.T) {
			qs := New(nil /* replica */, nil /* now */, 0 /* limits */)
			qs.Open(jobs).Close()
			if reset {
				qs.Reset()
			}

			q := qs.Open(jobs)
			defer q.Close()
			waiter := q.Join()
			for i := range 2 * maxQueues {
				qs.Open(queue.PrefixOf(fmt.Sprint(i))).Close()
			}

			qs.OnChanges([]fsm.QueueChange{{Prefix: jobs}})
			select {
			case <-waiter.Signal():
			default:
				t.Error("a push did not wake the waiting consumer")
			}
			if got, want := len(qs.byPrefix), maxQueues+1; got != want {
				t.Errorf("%d queues are tracked, want %d", got, want)
			}
		})
	}
}
