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
	letterRaces   = "letter-races"
	letterName    = "name"
	pathNameInUse = "retry of a dead letter whose name is in use"
)

var _ = registerFeatures(feature{name: letterRaces, percent: 20, paths: []string{pathNameInUse}, start: startLetterRaces})

// startLetterRaces retries, drops and consumes a dead letter concurrently, while its name is pushed. Each round has a queue of its own,
// and ends at its first error.
func startLetterRaces(s *swarm) {
	s.runClients(letterRaces, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		session := openSession(s.t, cl)
		defer session.Close(s.t.Context())
		for i := 0; sleepFor(ctx, durationBelow(rng, s.paced(time.Second))); i++ {
			name := fmt.Sprint(letterRaces, number, "-", i)
			r := &letterRace{swarm: s, session: session, rng: rng, queue: session.Queue(name)}
			for _, step := range []func(context.Context) error{r.kill, r.race, r.check} {
				err := step(timeoutContext(s.t, s.longCallTimeout()))
				s.recorder.RecordCall(letterRaces, number, history.CallRequest, err)
				if err != nil {
					break
				}
			}
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		_, err := cl.DeleteKeys(ctx, client.Prefix(queue.Root+"{"+letterRaces), client.IncludeReserved())
		return err
	})
}

type letterRace struct {
	swarm   *swarm
	session *concurrency.Session
	rng     *rand.Rand
	queue   *concurrency.Queue
	letter  concurrency.ListedMessage
	seenAt  uint64

	retried, dropped concurrency.DeadResult
	consumed, pushed bool
}

func (r *letterRace) kill(ctx context.Context) error {
	if _, err := r.queue.PushJob(ctx, letterName, []byte("old")); err != nil {
		return err
	}
	worker := r.session.Queue(r.queue.Name(), concurrency.Visibility(time.Hour), concurrency.MaxAttempts(1))
	m, err := worker.TryPop(ctx)
	if err != nil {
		return err
	}
	if err := worker.Fail(ctx, m.ID, 0 /* delay */, "declined"); err != nil {
		return err
	}

	page, err := r.queue.List(ctx, concurrency.StateDead, 1, "" /* token */)
	if err == nil && len(page.Messages) == 0 {
		err = errors.New("a failed job is not a dead letter")
		r.swarm.report(fmt.Errorf("%s: %w", r.queue.Name(), err))
	}
	if err != nil {
		return err
	}
	r.letter = page.Messages[0]
	r.seenAt = page.Revision
	return nil
}

func (r *letterRace) race(ctx context.Context) error {
	selected := func() concurrency.DeadSet {
		set := oneOf(r.rng, concurrency.DeadSet{All: true}, concurrency.DeadSet{IDs: []string{r.letter.ID}})
		set.UpToRevision = oneOf(r.rng, nil, &r.seenAt)
		return set
	}
	toRetry, toDrop := selected(), selected()
	racers := []func() error{
		func() (err error) { r.retried, err = r.queue.RetryDeadLetters(ctx, toRetry); return err },
		func() (err error) { r.pushed, err = r.queue.PushJob(ctx, letterName, []byte("new")); return err },
	}
	if r.rng.IntN(2) == 0 {
		racers = append(racers, func() (err error) { r.dropped, err = r.queue.DropDeadLetters(ctx, toDrop); return err })
	}
	if r.rng.IntN(2) == 0 {
		racers = append(racers, func() error { return r.consume(ctx) })
	}

	var running sync.WaitGroup
	errs := make([]error, len(racers))
	for i, racer := range racers {
		lag := durationBelow(r.rng, 20*r.swarm.config.Latency+time.Millisecond)
		running.Go(func() {
			sleepFor(ctx, lag)
			errs[i] = racer()
		})
	}
	running.Wait()
	return errors.Join(errs...)
}

func (r *letterRace) consume(ctx context.Context) error {
	letters := r.session.Queue(r.queue.Name(), concurrency.DeadLetters(), concurrency.Visibility(time.Hour))
	m, err := letters.TryPop(ctx)
	if errors.Is(err, concurrency.ErrQueueEmpty) {
		return nil
	}
	if err != nil {
		return err
	}
	r.consumed = true
	return letters.Ack(ctx, m.ID)
}

// check verifies that at most one operation has got the letter, that the name has one job, and that the queue has what they report.
func (r *letterRace) check(ctx context.Context) error {
	var want []string
	ends := r.retried.Count + r.dropped.Count
	if r.consumed {
		ends++
	}
	if ends == 0 {
		want = append(want, "dead old")
	}
	if r.pushed {
		want = append(want, "waiting new")
	}
	if r.retried.Count > 0 {
		want = append(want, "waiting old")
	}
	got, err := r.messages(ctx)
	if err != nil {
		return err
	}

	inUse := len(r.retried.NameInUse) > 0
	if inUse {
		r.swarm.reached(pathNameInUse)
	}
	reclaimed := r.retried.Count > 0
	lostByAll := ends == 0 && !inUse
	if ends > 1 || lostByAll || reclaimed == r.pushed || (inUse && !r.pushed) || !slices.Equal(got, want) {
		r.swarm.report(fmt.Errorf("%s: after a race for the dead letter %q (retry %+v, drop %+v, consumed %t, pushed %t), the queue has %q",
			r.queue.Name(), r.letter.Name, r.retried, r.dropped, r.consumed, r.pushed, got))
	}

	found, err := r.queue.CancelJob(ctx, letterName)
	if err == nil && found != concurrency.JobPending {
		r.swarm.report(fmt.Errorf("%s: after a race for a dead letter, its name is %s, want pending", r.queue.Name(), found))
	}
	return err
}

// messages returns the state and the value of each message in the queue and its companion, sorted.
func (r *letterRace) messages(ctx context.Context) (found []string, _ error) {
	page, err := r.session.Client().RangePage(ctx, client.Prefix(concurrency.QueuePrefix(r.queue.Name())))
	for _, kv := range page.KVs {
		if _, state, ok := queue.StateOf(kv.Key); ok {
			_, payload, _ := queue.Decode(kv.Value) // a wrong value is reported anyway
			found = append(found, fmt.Sprintf("%v %s", state, payload))
		}
	}
	slices.Sort(found)
	return found, err
}
