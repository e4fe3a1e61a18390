package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	namedJobs      = "named-jobs"
	pathCancelWins = "cancel by name wins against a pop"
	pathPopWins    = "pop wins against a cancel by name"
)

var _ = registerFeatures(feature{name: namedJobs, percent: 25, paths: []string{pathCancelWins, pathPopWins}, start: startNamedJobs})

// startNamedJobs lets two requests race for one name, first to push it and then to end it. Each round has a queue of its own, and
// ends at its first error. Whatever has failed, a name and its job exist only together.
func startNamedJobs(s *swarm) {
	s.runClients(namedJobs, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		session := openSession(s.t, cl)
		defer session.Close(s.t.Context())
		for i := 0; sleepFor(ctx, durationBelow(rng, s.paced(time.Second))); i++ {
			q := session.Queue(fmt.Sprint(namedJobs, number, "-", i))
			round := &jobRound{swarm: s, workload: namedJobs, client: cl, number: number, rng: rng, queue: q}
			round.consumer = session.Queue(q.Name(), concurrency.Visibility(outlastingTTL), concurrency.MaxAttempts(2))
			round.run(ctx)
		}
	})
	s.atEnd(cleanupPhase, checkJobRecords)
}

type jobRound struct {
	swarm    *swarm
	workload string
	client   *client.Client
	number   int
	rng      *rand.Rand
	queue    *concurrency.Queue
	consumer *concurrency.Queue
	taken    concurrency.Message
}

// jobRequest reports whether it has had an effect.
type jobRequest func(ctx context.Context) (won bool, err error)

func (r *jobRound) run(ctx context.Context) {
	if !r.race(ctx, "push", r.push(), r.push()) || !r.race(ctx, "replace", r.replace) {
		return
	}
	for r.race(ctx, "cancel and pop", r.cancel(), r.pop) {
		if r.taken.ID == "" {
			r.swarm.reached(pathCancelWins)
			return
		}
		r.swarm.reached(pathPopWins)
		if r.taken.Attempts > 1 {
			r.race(ctx, "end", oneOf(r.rng, r.ack, r.fail))
			return
		}
		if !r.race(ctx, "requeue", oneOf(r.rng, r.recur, r.fail)) {
			return
		}
	}
}

// race runs requests concurrently, of which exactly one must win. It returns false if the round cannot continue.
func (r *jobRound) race(ctx context.Context, step string, requests ...jobRequest) bool {
	s := r.swarm
	var winners, failures atomic.Int64
	var racers sync.WaitGroup
	for _, request := range requests {
		delay := durationBelow(r.rng, 40*s.config.Latency+time.Millisecond)
		racers.Go(func() {
			time.Sleep(delay)
			won, err := request(timeoutContext(s.t, s.longCallTimeout()))
			s.recorder.RecordCall(r.workload, r.number, history.CallRequest, err)
			if err != nil {
				failures.Add(1)
			} else if won {
				winners.Add(1)
			}
		})
	}
	racers.Wait()

	if n := winners.Load(); n > 1 || n+failures.Load() == 0 {
		s.report(fmt.Errorf("%s: %s of a named job: got %d winners, want 1", r.queue.Name(), step, n))
	}
	return failures.Load() == 0 && ctx.Err() == nil
}

// commit executes an operation together with an increment, which is usually on another shard.
func (r *jobRound) commit(ctx context.Context, op concurrency.JobOp) (concurrency.JobResult, error) {
	count := client.Txn{Then: []client.Op{client.OpIncrement(r.workload, 1)}}
	res, err := concurrency.JobTxn{Txn: count, ThenJobs: []concurrency.JobOp{op}}.Commit(ctx, r.client)
	if err != nil {
		return concurrency.JobResult{}, err
	}
	if !res.Succeeded {
		r.swarm.report(fmt.Errorf("%s: a race for a named job has failed its transaction", r.queue.Name()))
		return concurrency.JobResult{}, nil
	}
	return res.Jobs[0], nil
}

func (r *jobRound) push() jobRequest {
	when := oneOf(r.rng, concurrency.PushDelay(0), concurrency.PushDelay(time.Second), concurrency.PushAt(queue.MaxDue))
	return oneOf(r.rng,
		func(ctx context.Context) (bool, error) { return r.queue.PushJob(ctx, "job", nil, when) },
		func(ctx context.Context) (bool, error) {
			res, err := r.commit(ctx, r.queue.PushJobOp("job", nil, when))
			return res.Pushed, err
		})
}

func (r *jobRound) cancel() jobRequest {
	return oneOf(r.rng,
		func(ctx context.Context) (bool, error) {
			found, err := r.queue.CancelJob(ctx, "job")
			return found == concurrency.JobPending, err
		},
		func(ctx context.Context) (bool, error) {
			res, err := r.commit(ctx, r.queue.CancelJobOp("job"))
			return res.Found == concurrency.JobPending, err
		})
}

// replace makes the job available. Unless the client has the nodes' date, only the leader knows that its due time has passed.
func (r *jobRound) replace(ctx context.Context) (bool, error) {
	found, err := r.queue.ReplaceJob(ctx, "job", nil, concurrency.PushAt(revision.Time(0)))
	return found == concurrency.JobPending, err
}

func (r *jobRound) pop(ctx context.Context) (won bool, err error) {
	r.taken, err = r.consumer.TryPop(ctx)
	if errors.Is(err, concurrency.ErrQueueEmpty) {
		return false, nil
	}
	return true, err
}

func (r *jobRound) ack(ctx context.Context) (bool, error) {
	return true, r.consumer.Ack(ctx, r.taken.ID)
}

func (r *jobRound) fail(ctx context.Context) (bool, error) {
	return true, r.consumer.Fail(ctx, r.taken.ID, 0 /* delay */, "reason")
}

func (r *jobRound) recur(ctx context.Context) (pushed bool, err error) {
	_, err = r.client.Transact(ctx, func(tx *client.Tx) (err error) {
		if err := r.consumer.AckTx(tx, r.taken.ID); err != nil {
			return err
		}
		pushed, err = r.queue.PushJobTx(tx, "job", nil)
		return err
	})
	return pushed, err
}

// checkJobRecords checks that the records are exactly those of the messages that the rounds have left, and deletes all keys.
func checkJobRecords(ctx context.Context, cl *client.Client) error {
	const queues = queue.Root + "{" + namedJobs
	var got, want []string
	for kv, err := range cl.Range(ctx, client.Prefix(queues), client.IncludeReserved()) {
		if err != nil {
			return err
		}
		prefix, part, _, _ := queue.Split(kv.Key)
		switch m, _ := prefix.Parse(queue.Entry{Key: kv.Key, Value: kv.Value}); {
		case part == queue.Reasons:
			got = append(got, kv.Key+"="+queue.DecodeFailure(kv.Value).Reason)
		case queue.IsRecord(part):
			got = append(got, kv.Key+"="+string(kv.Value))
		case part == queue.Dead:
			want = append(want, prefix.Key(queue.Reasons, m.ID)+"=reason")
			want = append(want, prefix.NameKey(m.ID)+"=job")
		case part != queue.Timers:
			want = append(want, prefix.NameKey(m.ID)+"=job", prefix.LocationKey("job")+"="+string(prefix.Location(kv.Key)))
			if m.Attempts > 1 || (m.Attempts == 1 && part == queue.Waiting) {
				want = append(want, prefix.LastErrorKey(m.ID)+"=reason")
			}
		}
	}
	slices.Sort(want)
	if !slices.Equal(got, want) {
		return fmt.Errorf("the named jobs have the records %q, want %q", got, want)
	}

	_, err := cl.DeleteKeys(ctx, client.Prefix(queues), client.IncludeReserved())
	return err
}
