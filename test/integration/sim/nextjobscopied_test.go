package sim

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
)

// TestNextJobIsCopied: a next job survives a restore, a failover to a standby and a slot move, and its delay continues meanwhile.
func TestNextJobIsCopied(t *testing.T) {
	const delay = 10 * time.Minute
	for _, how := range []string{"restore", "mirror", "move"} {
		store := archive.New(archive.FolderStore(t.TempDir()))
		t.Run(how, func(t *testing.T) {
			withTakenJob(t, Config{Nodes: 1, Shards: 2}, func(l *nextJobLab) {
				ctx, began := l.t.Context(), time.Now()
				l.put("next", concurrency.JobTaken, concurrency.PushDelay(delay))
				l.ack()
				time.Sleep(delay / 2)

				copied := openSession(l.t, copyJobQueue(ctx, l.t, l.cluster, l.client, store, how))
				defer copied.Close(ctx)
				m, err := copied.Queue("jobs").Pop(timeoutContext(l.t, time.Hour))
				if took := time.Since(began); err != nil || string(m.Value) != "next" || took < delay || took > delay+time.Minute {
					l.t.Errorf("popped %q after %v with the error %v, want the next job after %v", m.Value, took, err, delay)
				}
			})
		})
	}
}

// TestNextJobWithWrongClock: the delay of a next job does not depend on its producer's clock, even if the shard has long been idle.
func TestNextJobWithWrongClock(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx := l.t.Context()
		for _, skew := range []time.Duration{-time.Hour, time.Hour} {
			clock := concurrency.WallClock(func() time.Time { return time.Now().Add(bubbleClockOffset + skew) })
			l.queue = l.session.Queue("jobs", concurrency.Visibility(time.Hour), clock)
			noError(l.t, l.queue.Renew(ctx, l.taken.ID))
			time.Sleep(5 * time.Minute)

			began := time.Now()
			l.put("next", concurrency.JobTaken, concurrency.PushDelay(time.Minute))
			l.ack()
			m, err := l.queue.Pop(timeoutContext(l.t, time.Hour))
			if took := time.Since(began); err != nil || took < time.Minute || took > time.Minute+3*time.Second {
				l.t.Fatalf("with a clock that is off by %v: got the job after %v with the error %v, want a minute", skew, took, err)
			}
			l.taken = m
		}
	})
}
