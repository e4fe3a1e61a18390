package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

const (
	nextJobs             = "next-jobs"
	pathNextJobRuns      = "a put to a taken job runs next"
	pathPromotionWins    = "promotion wins against a cancel"
	pathRunningCancelWin = "cancel of a running job wins against its ack"
	pathAckWins          = "ack wins against a cancel of its running job"

	// briefVisibility lets a delivery expire during its race.
	briefVisibility = 2 * time.Second
)

var _ = registerFeatures(feature{
	name: nextJobs, percent: 25, start: startNextJobs,
	paths: []string{pathNextJobRuns, pathPromotionWins, pathRunningCancelWin, pathAckWins},
})

// startNextJobs races puts, promotions and cancels of a running job with all else that can happen to a name. As in startNamedJobs,
// each round has a queue of its own, and ends at its first error.
func startNextJobs(s *swarm) {
	s.runClients(nextJobs, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		session := openSession(s.t, cl)
		defer session.Close(s.t.Context())
		for i := 0; sleepFor(ctx, durationBelow(rng, s.paced(time.Second))); i++ {
			q := session.Queue(fmt.Sprint(nextJobs, number, "-", i))
			r := &nextRound{jobRound: jobRound{swarm: s, workload: nextJobs, client: cl, number: number, rng: rng, queue: q}, session: session}
			r.consumer = session.Queue(q.Name(), concurrency.Visibility(outlastingTTL), concurrency.MaxAttempts(oneOf(rng, 1, 5)))
			run := oneOf(rng, r.racePut, r.racePut, r.raceExpiry, r.racePromotion, r.racePurge, r.raceRunningCancel)
			run(ctx)
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		return errorOf(cl.DeleteKeys(ctx, client.Prefix(queue.Root+"{"+nextJobs), client.IncludeReserved()))
	})
}

// nextRound is a jobRound whose field taken has the delivery of the value "old".
type nextRound struct {
	jobRound
	session *concurrency.Session
	ran     []concurrency.Message // the later deliveries, of which only the last can be live
}

// does adapts a request that wins whenever it succeeds.
func does(request func(context.Context) error) jobRequest {
	return func(ctx context.Context) (bool, error) { return true, request(ctx) }
}

// besides adapts a request that does not compete.
func besides(request jobRequest) jobRequest {
	return func(ctx context.Context) (bool, error) { return false, errorOf(request(ctx)) }
}

func (r *nextRound) violate(format string, args ...any) {
	r.swarm.report(fmt.Errorf("%s: next job: %s", r.queue.Name(), fmt.Sprintf(format, args...)))
}

func (r *nextRound) takeOld(ctx context.Context, c *concurrency.Queue) bool {
	return r.race(ctx, "push", func(ctx context.Context) (bool, error) { return r.queue.PushJob(ctx, "job", []byte("old")) }) &&
		r.race(ctx, "pop", does(func(ctx context.Context) (err error) {
			r.taken, err = c.TryPop(ctx)
			return err
		}))
}

func (r *nextRound) put(value string) jobRequest {
	request := oneOf(r.rng,
		func(ctx context.Context) error { return errorOf(r.queue.PutJob(ctx, "job", []byte(value))) },
		func(ctx context.Context) error { return errorOf(r.commit(ctx, r.queue.PutJobOp("job", []byte(value)))) })
	return does(request)
}

// ackAcrossShards acknowledges the old job together with an increment, which is usually on another shard.
func (r *nextRound) ackAcrossShards(ctx context.Context) error {
	return errorOf(r.client.Transact(ctx, func(tx *client.Tx) error {
		return errors.Join(tx.Increment(nextJobs, 1), r.consumer.AckTx(tx, r.taken.ID))
	}))
}

// end ends the old delivery. It wins unless that has ended already.
func (r *nextRound) end() jobRequest {
	delay := oneOf(r.rng, 0, time.Hour)
	return unlessEnded(oneOf(r.rng, r.ackAcrossShards,
		func(ctx context.Context) error { return r.consumer.Ack(ctx, r.taken.ID) },
		func(ctx context.Context) error { return r.consumer.Release(ctx, r.taken.ID) },
		func(ctx context.Context) error { return r.consumer.Fail(ctx, r.taken.ID, delay, "reason") }))
}

func unlessEnded(request func(context.Context) error) jobRequest {
	return func(ctx context.Context) (bool, error) {
		err := request(ctx)
		if errors.Is(err, concurrency.ErrNotTaken) {
			return false, nil
		}
		return true, err
	}
}

func (r *nextRound) popLater(ctx context.Context) (won bool, err error) {
	m, err := r.consumer.TryPop(ctx)
	if errors.Is(err, concurrency.ErrQueueEmpty) {
		return false, nil
	}
	if err == nil {
		r.ran = append(r.ran, m)
	}
	return true, err
}

// racePut: a put races with the end of a delivery and with a take.
func (r *nextRound) racePut(ctx context.Context) {
	if !r.takeOld(ctx, r.consumer) || (r.rng.IntN(2) == 0 && !r.race(ctx, "put", r.put("earlier"))) {
		return
	}
	if r.race(ctx, "put and end", besides(r.put("new")), r.end(), besides(r.popLater)) && r.drain(ctx) {
		r.wantLastRun("new")
		r.swarm.reached(pathNextJobRuns)
	}
}

// raceExpiry: a put races with an expiry, after which a take may dead-letter the job, and with a late renewal or ack.
func (r *nextRound) raceExpiry(ctx context.Context) {
	brief := r.session.Queue(r.queue.Name(), concurrency.Visibility(briefVisibility))
	if !r.takeOld(ctx, brief) || (r.rng.IntN(2) == 0 && !r.race(ctx, "put", r.put("earlier"))) {
		return
	}
	time.Sleep(briefVisibility + durationBelow(r.rng, briefVisibility/2))
	late := oneOf(r.rng, r.end(), unlessEnded(func(ctx context.Context) error { return brief.Renew(ctx, r.taken.ID) }))
	if !r.race(ctx, "put and expiry", r.put("new"), besides(late), besides(r.popLater)) {
		return
	}
	if r.race(ctx, "late ack", does(func(ctx context.Context) error { return errorOf(unlessEnded(r.ackAcrossShards)(ctx)) })) && r.drain(ctx) {
		r.wantLastRun("new")
	}
}

// racePromotion: a take, which promotes the next job, races with another operation on its name.
func (r *nextRound) racePromotion(ctx context.Context) {
	if !r.takeOld(ctx, r.consumer) || !r.race(ctx, "put", r.put("next")) || !r.race(ctx, "end", r.end()) {
		return
	}

	want := "next"
	var rival jobRequest
	switch r.rng.IntN(3) {
	case 0:
		rival = r.cancel()
	case 1:
		rival = besides(r.put("new"))
		want = "new"
	default:
		rival = besides(func(ctx context.Context) (bool, error) { return r.queue.PushJob(ctx, "job", []byte("duplicate")) })
	}
	if !r.race(ctx, "promotion", rival, r.popLater) || !r.drain(ctx) {
		return
	}

	if len(r.ran) > 0 { // otherwise the cancel has won
		r.wantLastRun(want)
		r.swarm.reached(pathPromotionWins)
	}
}

// racePurge: a purge deletes a next job, even if a take promotes that meanwhile.
func (r *nextRound) racePurge(ctx context.Context) {
	purge := does(func(ctx context.Context) error { return errorOf(r.queue.Purge(ctx)) })
	if r.takeOld(ctx, r.consumer) && r.race(ctx, "put", r.put("next")) && r.race(ctx, "purge", purge, besides(r.end()), besides(r.popLater)) {
		r.checkKeys(ctx, 0 /* maxJobs */)
	}
}

// raceRunningCancel: exactly one of a cancel and a transactional ack ends a delivery, and a renewal brings nothing back.
func (r *nextRound) raceRunningCancel(ctx context.Context) {
	running := concurrency.CancelRunning()
	cancel := oneOf[jobRequest](r.rng,
		func(ctx context.Context) (bool, error) {
			found, err := r.queue.CancelJob(ctx, "job", running)
			return found == concurrency.JobTaken, err
		},
		func(ctx context.Context) (bool, error) {
			res, err := r.commit(ctx, r.queue.CancelJobOp("job", running))
			return res.Canceled, err
		},
		func(ctx context.Context) (bool, error) {
			res, err := r.queue.CancelMany(ctx, []string{r.taken.PushID()}, running)
			return res.Canceled > 0, err
		})

	path := pathRunningCancelWin
	ack := unlessEnded(func(ctx context.Context) error {
		err := r.ackAcrossShards(ctx)
		if err == nil {
			path = pathAckWins
		}
		return err
	})
	renew := unlessEnded(func(ctx context.Context) error { return r.consumer.Renew(ctx, r.taken.ID) })
	if r.takeOld(ctx, r.consumer) && r.race(ctx, "running cancel and ack", cancel, ack, besides(renew)) && r.checkKeys(ctx, 0 /* maxJobs */) {
		r.swarm.reached(path)
	}
}

// drain acknowledges the live delivery, if there is one, and then all further jobs.
func (r *nextRound) drain(ctx context.Context) bool {
	if !r.checkKeys(ctx, 1 /* maxJobs */) {
		return false
	}
	drained := r.race(ctx, "drain", does(func(ctx context.Context) error {
		for {
			if n := len(r.ran); n > 0 {
				err := r.consumer.Ack(ctx, r.ran[n-1].ID)
				if errors.Is(err, concurrency.ErrNotTaken) {
					r.violate("the live delivery of %q was replaced", r.ran[n-1].Value)
				}
				if err != nil {
					return err
				}
			}
			if more, err := r.popLater(ctx); !more || err != nil {
				return err
			}
		}
	}))
	return drained && r.checkKeys(ctx, 0 /* maxJobs */)
}

// wantLastRun checks that a value has run once, and no other after it.
func (r *nextRound) wantLastRun(want string) {
	var values []string
	for _, m := range r.ran {
		values = append(values, string(m.Value))
	}
	if i := slices.Index(values, want); i < 0 || i != len(values)-1 {
		r.violate("the values %q have run, want %q once and last", values, want)
	}
}

// checkKeys checks that the name has at most maxJobs messages. With 0, only dead letters and their records may be left.
func (r *nextRound) checkKeys(ctx context.Context, maxJobs int) bool {
	return r.race(ctx, "check", does(func(ctx context.Context) error {
		page, err := r.client.RangePage(ctx, client.Prefix(concurrency.QueuePrefix(r.queue.Name())), client.KeysOnly())
		jobs := 0
		hasDeadLetter := slices.ContainsFunc(page.KVs, func(kv client.KeyValue) bool {
			_, state, ok := queue.StateOf(kv.Key)
			return ok && state == queue.StateDead
		})
		for _, kv := range page.KVs {
			_, part, _, _ := queue.Split(kv.Key)
			if part == queue.Waiting || part == queue.Taken {
				jobs++
			}
			mayRemain := hasDeadLetter && (part == queue.Dead || part == queue.Names || part == queue.Reasons)
			if jobs > maxJobs || (maxJobs == 0 && !mayRemain) {
				r.violate("the key %s is left, want at most %d jobs", kv.Key, maxJobs)
			}
		}
		return err
	}))
}
