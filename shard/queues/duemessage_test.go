package queues

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/store"
)

// TestDueMessageKeepsWaitingMessage: no message is lost if another one gets the position that the leader has chosen for a due
// message.
func TestDueMessageKeepsWaitingMessage(t *testing.T) {
	withQueue(t, func(t *testing.T, replica *testReplica, q *Queue) {
		bucket := queue.DelayedUntil(replica.now.Add(-time.Second))
		replica.putMessage(t, []byte(jobs.Key(queue.Taken, bucket+"/"+queue.Position(0, 1, 1)+".0")), "due")

		collided := false
		replica.beforeProposal = func(c *logpb.Command) {
			for _, write := range c.GetTxn().GetThen() {
				if key := write.GetPut().GetKey(); !collided && bytes.HasPrefix(key, []byte(jobs.Key(queue.Waiting, ""))) {
					collided = true
					replica.putMessage(t, key, "waiting")
				}
			}
		}

		take(t, q)
		take(t, q)
		if !collided {
			t.Fatal("the due message was not moved into the queue")
		}

		from, to := jobs.Range(queue.Taken)
		page, err := replica.Store().Range(t.Context(), store.RangeOptions{Start: []byte(from), End: []byte(to)})
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, v := range page.Versions {
			got = append(got, string(v.Value))
		}
		slices.Sort(got)
		if want := []string{string(queue.Encode(1, []byte("due"))), string(queue.Encode(1, []byte("waiting")))}; !slices.Equal(got, want) {
			t.Errorf("got the taken messages %q, want %q", got, want)
		}
	})
}

// pushDelayed stores a message whose timer runs for a second, and returns the timer's key.
func (r *testReplica) pushDelayed(t *testing.T, due time.Time, sequence uint64, payload string) (timer []byte) {
	bucket := queue.DelayedUntil(due)
	timer = []byte(jobs.Key(queue.Timers, bucket))
	r.execute(t, &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: timer, Ttl: &logpb.KeyTTL{TtlMs: 1000}}}})
	r.putMessage(t, []byte(jobs.Key(queue.Taken, bucket+"/"+queue.Position(0, 1, sequence)+".0")), payload)
	return timer
}

// TestDueOrder: a backlog of several batches is delivered in the order of its due times, while further messages become due.
func TestDueOrder(t *testing.T) {
	const backlog = 2*queue.MaxBatch + 10
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		wantTake(t, q, "")
		becomeDue := func(i int) {
			r.expire(t, r.pushDelayed(t, r.now.Add(time.Duration(i)), uint64(1e6-i), fmt.Sprint(i)))
		}
		for i := range backlog {
			becomeDue(i)
		}
		for i := range backlog + 5 {
			if i < 5 {
				becomeDue(backlog + i)
			}
			wantTake(t, q, fmt.Sprint(i))
		}
	})
}

// TestElapsedTimerOverridesClocks: a message is due when its timer runs out, although its due time is far in the future, behind
// pages of other messages.
func TestElapsedTimerOverridesClocks(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		for i := range 3 * queue.MaxBatch {
			r.pushDelayed(t, r.now.Add(time.Minute+time.Duration(i)), 1, "later")
		}
		r.expire(t, r.pushDelayed(t, r.now.Add(time.Hour), 1, "due"))
		wantTake(t, q, "due")
		wantTake(t, q, "")
	})
}

// TestLostTimerAmongElapsedOnes: a message whose timer was lost is not early, although timers on both sides of it have run out.
func TestLostTimerAmongElapsedOnes(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		wantTake(t, q, "")
		lost := r.pushDelayed(t, r.now.Add(time.Minute), 1, "early")
		r.execute(t, &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: lost}}})
		r.expire(t, r.pushDelayed(t, r.now, 2, "due"))
		r.expire(t, r.pushDelayed(t, r.now.Add(time.Hour), 3, "from a fast clock"))

		wantTake(t, q, "due")
		wantTake(t, q, "from a fast clock")
		wantTake(t, q, "")
	})
}
