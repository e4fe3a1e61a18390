package queues

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// pushDueAt adds a delayed message whose timer never runs out, so only its deadline can make it due.
func (r *testReplica) pushDueAt(t *testing.T, prefix queue.Prefix, due time.Time) {
	bucket := queue.DelayedBucket(due, 0 /* random */, queue.AtTime)
	timer := &logpb.Put{Key: []byte(prefix.Key(queue.Timers, bucket)), Ttl: &logpb.KeyTTL{TtlMs: 1000}}
	r.execute(t, &logpb.Command{Op: &logpb.Command_Put{Put: timer}})
	r.putMessage(t, []byte(prefix.Key(queue.Taken, bucket+"/"+queue.Position(0, 1, 1)+".0")), "reminder")
}

// TestIdleTimers: queues that wait for their deadlines share one clock check per second. A jump of the clock still wakes the
// consumers of all overdue messages, and no others.
func TestIdleTimers(t *testing.T) {
	const tenants, idleSeconds = 1000, 60
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		var reads, jump atomic.Int64
		qs := q.queues
		qs.now = func() uint64 {
			reads.Add(1)
			return revision.FromTime(r.now.Add(time.Duration(jump.Load())))
		}

		ctx, leave := context.WithCancel(t.Context())
		defer leave()
		var opened []*Queue
		var woken []*atomic.Int64
		for i := range tenants {
			prefix := queue.PrefixOf(fmt.Sprint("tenant-", i))
			r.pushDueAt(t, prefix, r.now.Add(time.Duration(tenants-i)*time.Second))
			opened = append(opened, qs.Open(prefix))
			woken = append(woken, startWaiters(ctx, t, opened[i], 1))
		}

		reads.Store(0)
		time.Sleep(idleSeconds * time.Second)
		if got := reads.Load(); got > idleSeconds {
			t.Errorf("%d waiting queues read the clock %d times in %d s, want at most once per second", tenants, got, idleSeconds)
		}

		jump.Store(int64(tenants / 2 * time.Second))
		time.Sleep(clockCheckInterval)
		for i := range tenants {
			wantWoken(t, woken[i], int64(i/(tenants/2)))
		}

		leave()
		for _, q := range opened {
			q.Close()
		}
		time.Sleep(2 * clockCheckInterval)
		reads.Store(0)
		time.Sleep(idleSeconds * time.Second)
		if got := reads.Load(); got > 0 {
			t.Errorf("without consumers, the clock was read %d times, want 0", got)
		}
	})
}
