package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	queueOps         = "queue-ops"
	pathCancelDenied = "cancel of a message in flight"
)

var _ = registerFeatures(feature{name: queueOps, percent: 20, paths: []string{pathCancelDenied}, start: startQueueOps})

// startQueueOps finds, cancels and purges messages while a consumer keeps moving them. Each round has a queue of its own, and nothing is
// acknowledged, so its messages are known exactly. A round ends at its first error, and leaves them for the check of the metrics.
func startQueueOps(s *swarm) {
	s.runClients(queueOps, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		session := openSession(s.t, cl)
		defer session.Close(s.t.Context())
		for i := 0; ctx.Err() == nil; i++ {
			q := session.Queue(fmt.Sprint(queueOps, number, "-", i))
			round := &queueRound{swarm: s, client: cl, number: number, rng: rng, queue: q, pushIDs: make(map[string]string)}
			round.consumer = session.Queue(q.Name(), concurrency.Visibility(s.shortTTL()), concurrency.MaxAttempts(4))
			round.run(ctx)
		}
	})
	s.atEnd(cleanupPhase, s.checkQueueCounts)
}

type queueRound struct {
	swarm    *swarm
	client   *client.Client
	number   int
	rng      *rand.Rand
	queue    *concurrency.Queue
	consumer *concurrency.Queue
	pushIDs  map[string]string // of the messages that the queue must have, by value
}

func (r *queueRound) run(ctx context.Context) {
	s := r.swarm
	succeeds := func(steps ...func(context.Context) error) bool {
		for _, step := range steps {
			if !sleepFor(ctx, durationBelow(r.rng, s.paced(500*time.Millisecond))) {
				return false
			}
			err := step(timeoutContext(s.t, s.longCallTimeout()))
			s.recorder.RecordCall(queueOps, r.number, history.CallRequest, err)
			if err != nil {
				return false
			}
		}
		return true
	}

	if succeeds(r.push, r.push, r.push, r.amongMoves(r.find), r.amongMoves(r.cancel), r.check) && r.rng.IntN(8) > 0 {
		succeeds(r.amongMoves(r.purge), r.check)
	}
}

func (r *queueRound) push(ctx context.Context) (err error) {
	value := fmt.Sprint(len(r.pushIDs))
	r.pushIDs[value], err = r.queue.Enqueue(ctx, []byte(value))
	return err
}

// amongMoves runs a step while a consumer takes messages and returns them.
func (r *queueRound) amongMoves(step func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		var consumer routines
		consumer.begin(ctx)
		defer consumer.stop()
		consumer.run(func(ctx context.Context) {
			for i := range 4 {
				m, err := r.consumer.TryPop(ctx)
				if err != nil {
					continue
				}
				// After an error, the message is still in the queue, or was removed.
				if i == 1 && r.consumer.Renew(ctx, m.ID) == nil {
					_ = r.consumer.Release(ctx, m.ID)
				} else {
					_ = r.consumer.Fail(ctx, m.ID, 0 /* delay */, "" /* reason */)
				}
			}
		})

		sleepFor(ctx, durationBelow(r.rng, 20*r.swarm.config.Latency+time.Millisecond))
		return step(ctx)
	}
}

func (r *queueRound) find(ctx context.Context) error {
	m, err := r.queue.Find(ctx, r.pushIDs["0"])
	if errors.Is(err, concurrency.ErrNoMessage) || (err == nil && string(m.Value) != "0") {
		r.swarm.report(errors.Join(fmt.Errorf("%s: found %+v, want the first message", r.queue.Name(), m), err))
		return nil
	}
	return err
}

func (r *queueRound) cancel(ctx context.Context) error {
	value := oneOf(r.rng, "0", "1")
	switch err := r.queue.Cancel(ctx, r.pushIDs[value]); {
	case err == nil:
		delete(r.pushIDs, value)
	case errors.Is(err, concurrency.ErrInFlight):
		r.swarm.reached(pathCancelDenied)
	case errors.Is(err, concurrency.ErrNoMessage):
		r.swarm.report(fmt.Errorf("a cancel has missed its message: %w", err))
	default:
		return err
	}
	return nil
}

func (r *queueRound) purge(ctx context.Context) error {
	n, err := r.queue.Purge(ctx)
	// After a fault, a compaction can lose the counts of a transaction.
	if n > len(r.pushIDs) || (err == nil && n < len(r.pushIDs) && r.swarm.has(noFaults)) {
		r.swarm.report(fmt.Errorf("%s: purged %d messages, want %d", r.queue.Name(), n, len(r.pushIDs)))
	}
	clear(r.pushIDs)
	return err
}

func (r *queueRound) check(ctx context.Context) error {
	page, err := r.client.RangePage(ctx, client.Prefix(concurrency.QueuePrefix(r.queue.Name())))
	if err != nil {
		return err
	}

	var got []string
	for _, kv := range page.KVs {
		if _, payload, err := queue.Decode(kv.Value); err == nil {
			got = append(got, string(payload))
		}
	}
	slices.Sort(got)
	if want := slices.Sorted(maps.Keys(r.pushIDs)); !slices.Equal(got, want) {
		r.swarm.report(fmt.Errorf("%s: got the messages %q, want %q", r.queue.Name(), got, want))
	}
	return nil
}

// checkQueueCounts compares the counts behind the metrics with the keys that the rounds have left, and deletes them.
func (s *swarm) checkQueueCounts(ctx context.Context, cl *client.Client) error {
	const prefix = queue.Root + "{" + queueOps
	for {
		keys, err := listKeys(ctx, cl, prefix, client.IncludeReserved())
		if err != nil {
			return err
		}
		want := make(map[queue.Prefix]queue.Counts)
		for _, key := range keys {
			if p, state, ok := queue.StateOf(key); ok {
				counts := want[p]
				counts[state]++
				want[p] = counts
			}
		}

		got := make(map[queue.Prefix]queue.Counts)
		for _, leader := range s.nodes.leaders() {
			stats, _, _ := leader.Queues().ReadStats(ctx)
			for _, q := range stats {
				if strings.HasPrefix(string(q.Prefix), prefix) && q.Counts != (queue.Counts{}) {
					got[q.Prefix] = q.Counts
				}
			}
		}
		if maps.Equal(got, want) {
			_, err := cl.DeleteKeys(ctx, client.Prefix(prefix), client.IncludeReserved())
			return err
		}
		if !sleepFor(ctx, time.Second) { // a shard may still be counting
			return fmt.Errorf("the leaders count the messages %v, want %v", got, want)
		}
	}
}
