package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	seenLimits        = "seen-limits"
	seenLetters       = 3
	pathCancelChanged = "cancel of a message that has changed since it was seen"
	pathQueueFailing  = "status of a failing queue"
)

var _ = registerFeatures(feature{name: seenLimits, percent: 20, paths: []string{pathCancelChanged, pathQueueFailing}, start: startSeenLimits})

// startSeenLimits acts as an operator who looks at a failing queue, and then drops, retries or cancels what was shown, while its worker
// continues. Each round has a queue of its own, and ends at its first error.
func startSeenLimits(s *swarm) {
	s.runClients(seenLimits, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		for i := 0; sleepFor(ctx, durationBelow(rng, s.paced(time.Second))); i++ {
			name := fmt.Sprint(seenLimits, number, "-", i)
			q := concurrency.NewQueue(cl, name, concurrency.Visibility(time.Hour), concurrency.MaxAttempts(1), concurrency.Worker("worker"))
			r := &seenRound{swarm: s, rng: rng, queue: q}
			steps := slices.Repeat([]func(context.Context) error{r.kill}, seenLetters)
			for _, step := range append(steps, r.look, r.endLetters, r.checkLetters, r.cancel, r.checkRecovery) {
				err := step(timeoutContext(s.t, s.longCallTimeout()))
				s.recorder.RecordCall(seenLimits, number, history.CallRequest, err)
				if err != nil {
					break
				}
			}
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		_, err := cl.DeleteKeys(ctx, client.Prefix(queue.Root+"{"+seenLimits), client.IncludeReserved())
		return err
	})
}

type seenRound struct {
	swarm    *swarm
	rng      *rand.Rand
	queue    *concurrency.Queue
	revision uint64 // of the last look
	killed   int
}

func (r *seenRound) reportf(format string, args ...any) {
	r.swarm.report(fmt.Errorf("%s: %s", r.queue.Name(), fmt.Sprintf(format, args...)))
}

// push adds a job that overtakes the retried letters.
func (r *seenRound) push(ctx context.Context) (pushID string, _ error) {
	return r.queue.Enqueue(ctx, fmt.Append(nil, r.killed), concurrency.Priority(min(r.killed, concurrency.MaxPriority)))
}

func (r *seenRound) kill(ctx context.Context) error {
	if _, err := r.push(ctx); err != nil {
		return err
	}
	m, err := r.queue.TryPop(ctx)
	if err != nil {
		return err
	}
	r.killed++
	return r.queue.Fail(ctx, m.ID, 0 /* delay */, "declined")
}

func (r *seenRound) look(ctx context.Context) error {
	if r.rng.IntN(2) == 0 {
		page, err := r.queue.List(ctx, concurrency.StateDead, seenLetters, "" /* token */)
		r.revision = page.Revision
		return err
	}

	stats, err := r.queue.Stats(ctx)
	r.revision = stats.Revision
	if stats.Status == concurrency.QueueFailing {
		r.swarm.reached(pathQueueFailing)
		if stats.LastError != "declined" {
			r.reportf("a failing queue has the last error %q, want declined", stats.LastError)
		}
	}
	return err
}

// race runs the worker's step and the operator's concurrently.
func (r *seenRound) race(ctx context.Context, steps ...func() error) error {
	var running sync.WaitGroup
	errs := make([]error, len(steps))
	for i, step := range steps {
		lag := durationBelow(r.rng, 40*r.swarm.config.Latency+time.Millisecond)
		running.Go(func() {
			sleepFor(ctx, lag)
			errs[i] = step()
		})
	}
	running.Wait()
	return errors.Join(errs...)
}

func (r *seenRound) endLetters(ctx context.Context) error {
	end := oneOf(r.rng, r.queue.RetryDeadLetters, r.queue.DropDeadLetters)
	return r.race(ctx, func() error { return r.kill(ctx) }, func() error {
		res, err := end(ctx, concurrency.DeadSet{All: true, UpToRevision: &r.revision})
		if res.Count > seenLetters || (err == nil && res.Count < seenLetters) {
			r.reportf("a limited operation has ended %d dead letters, want the %d that were seen", res.Count, seenLetters)
		}
		return err
	})
}

func (r *seenRound) checkLetters(ctx context.Context) error {
	letters, err := r.queue.Dead(ctx, 0)
	if err == nil && (len(letters) != 1 || string(letters[0].Value) != fmt.Sprint(seenLetters)) {
		r.reportf("got the dead letters %v, want the one that was not seen", letters)
	}
	return err
}

// cancel cancels a job that was seen waiting, even if it is running. So only the limit keeps it from deleting what the worker has taken.
func (r *seenRound) cancel(ctx context.Context) error {
	pushID, err := r.push(ctx)
	if err != nil {
		return err
	}
	if err := r.look(ctx); err != nil {
		return err
	}

	var taken concurrency.Message
	var res concurrency.CancelResult
	pop := func() (err error) {
		taken, err = r.queue.TryPop(ctx)
		if errors.Is(err, concurrency.ErrQueueEmpty) {
			return nil
		}
		return err
	}
	cancel := func() (err error) {
		res, err = r.queue.CancelMany(ctx, []string{pushID}, concurrency.CancelRunning(), concurrency.CancelUpTo(r.revision))
		return err
	}
	if err := r.race(ctx, pop, cancel); err != nil {
		return err
	}

	wasTaken := taken.PushID() == pushID
	if wasTaken {
		r.swarm.reached(pathCancelChanged)
	}
	if wasTaken != (res.Canceled == 0) || wasTaken != (len(res.Changed) == 1) {
		r.reportf("a limited cancel has returned %+v for a message that was seen waiting (taken since: %t)", res, wasTaken)
	}
	return nil
}

// checkRecovery checks that one success ends the failures, whichever replica leads by then.
func (r *seenRound) checkRecovery(ctx context.Context) error {
	if _, err := r.push(ctx); err != nil {
		return err
	}
	m, err := r.queue.TryPop(ctx)
	if err != nil {
		return err
	}
	if err := r.queue.Ack(ctx, m.ID); err != nil {
		return err
	}
	stats, err := r.queue.Stats(ctx)
	if stats.Status == concurrency.QueueFailing {
		r.reportf("got %+v after an ack, want a queue that is not failing", stats)
	}
	return err
}
