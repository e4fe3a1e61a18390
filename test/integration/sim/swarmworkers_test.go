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
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	stoppedWorkers  = "stopped-workers"
	lateAcks        = "late-acks"
	crashingWorkers = "crashing-workers"

	pathStoppedWorker = "worker stops with jobs left"
	pathLateAck       = "late ack after a snooze or a time limit"
	pathOnlyPoison    = "only the crashing job dies"
)

var _ = registerFeatures(
	feature{name: stoppedWorkers, percent: 15, paths: []string{pathStoppedWorker}, start: workRounds(stoppedWorkers, (*workRound).playStops)},
	feature{name: lateAcks, percent: 15, paths: []string{pathLateAck}, start: workRounds(lateAcks, (*workRound).playLateAcks)},
	feature{name: crashingWorkers, percent: 15, paths: []string{pathOnlyPoison}, start: workRounds(crashingWorkers, (*workRound).playCrashes)},
)

// workRound checks a rule of Queue.Work on a queue of its own. It ends at its first error.
type workRound struct {
	swarm   *swarm
	feature string
	number  int
	rng     *rand.Rand
	client  *client.Client
	name    string
	failed  atomic.Bool // a request has failed, so its jobs may stay hidden or lose an attempt
}

func workRounds(name string, play func(*workRound, context.Context)) func(*swarm) {
	return func(s *swarm) {
		s.runClients(name, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
			for i := 0; sleepFor(ctx, durationBelow(rng, s.paced(2*time.Second))); i++ {
				play(&workRound{swarm: s, feature: name, number: number, rng: rng, client: cl, name: fmt.Sprint(name, number, "-", i)}, ctx)
			}
		})
		s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
			_, err := cl.DeleteKeys(ctx, client.Prefix(queue.Root+"{"+name), client.IncludeReserved())
			return err
		})
		s.slowWork = append(s.slowWork, name)
	}
}

// call makes a request, and reports whether it has succeeded.
func (r *workRound) call(request func(context.Context) error) bool {
	err := request(timeoutContext(r.swarm.t, r.swarm.longCallTimeout()))
	r.swarm.recorder.RecordCall(r.feature, r.number, history.CallRequest, err)
	if err != nil {
		r.failed.Store(true)
	}
	return err == nil
}

// push pushes named jobs and unnamed ones, whose values are their numbers.
func (r *workRound) push(q *concurrency.Queue, count int) bool {
	return r.call(func(ctx context.Context) error {
		_, err := r.client.Transact(ctx, func(tx *client.Tx) (err error) {
			for i := 0; i < count && err == nil; i++ {
				if value := fmt.Append(nil, i); i%2 == 0 {
					_, err = q.PushJobTx(tx, string(value), value)
				} else {
					err = q.PushTx(tx, value)
				}
			}
			return err
		})
		return err
	})
}

// depth returns false if any request of the round has failed.
func (r *workRound) depth(q *concurrency.Queue) (depth concurrency.Depth, certain bool) {
	r.call(func(ctx context.Context) error {
		// One request reads all keys, so no compaction can overtake it.
		page, err := r.client.RangePage(ctx, client.Prefix(concurrency.QueuePrefix(q.Name())), client.KeysOnly())
		var counts queue.Counts
		for _, kv := range page.KVs {
			if _, state, ok := queue.StateOf(kv.Key); ok {
				counts[state]++
			}
		}
		depth = concurrency.Depth{
			Waiting: uint64(counts[queue.StateWaiting]),
			Taken:   uint64(counts[queue.StateTaken]),
			Dead:    uint64(counts[queue.StateDead]),
			Delayed: uint64(counts[queue.StateDelayed]),
		}
		return err
	})
	return depth, !r.failed.Load()
}

func (r *workRound) violation(format string, args ...any) {
	r.swarm.report(fmt.Errorf("%s: %s", r.name, fmt.Sprintf(format, args...)))
}

// roundTrips returns a random time of up to n commits.
func (r *workRound) roundTrips(n int) time.Duration {
	return durationBelow(r.rng, time.Duration(n)*r.swarm.commitTime()+time.Millisecond)
}

// work runs a worker until ctx ends.
func (r *workRound) work(ctx context.Context, q *concurrency.Queue, handle jobHandler, opts ...concurrency.WorkOption) {
	if err := r.tryWork(ctx, q, handle, opts...); err != nil {
		r.violation("the worker has ended with %v", err)
	}
}

// tryWork is work for a worker that may end with an error.
func (r *workRound) tryWork(ctx context.Context, source workSource, handle jobHandler, opts ...concurrency.WorkOption) error {
	onError := concurrency.OnError(func(m concurrency.Message, _ error) {
		if m.ID == "" {
			r.failed.Store(true)
		}
	})
	return source.Work(ctx, handle, append(opts, onError)...)
}

// playStops stops workers while their batches arrive and run. No timer expires, and no handler fails before a stop, so no job may lose
// an attempt, run again after its ack, or stay hidden.
func (r *workRound) playStops(ctx context.Context) {
	const jobs = 12
	q := concurrency.NewQueue(r.client, r.name, concurrency.Visibility(outlastingTTL))
	if !r.push(q, jobs) {
		return
	}

	var succeeded sync.Map
	for range 4 {
		workCtx, stop := context.WithTimeout(ctx, r.roundTrips(4))
		duration, failsOnStop := r.roundTrips(4), r.rng.IntN(2) == 0
		r.work(workCtx, q, func(jobCtx context.Context, m concurrency.Message) error {
			if m.Attempts != 1 {
				r.violation("a stop has cost job %s an attempt", m.Value)
			}
			if !sleepFor(jobCtx, duration) || (failsOnStop && workCtx.Err() != nil) {
				return context.Canceled
			}
			succeeded.Store(string(m.Value), true)
			return nil
		}, concurrency.Concurrency(oneOf(r.rng, 1, 3, 5)), concurrency.Grace(oneOf(r.rng, 0, time.Minute)))
		stop()

		depth, certain := r.depth(q)
		if !certain {
			return
		}
		done := 0
		for range succeeded.Range {
			done++
		}
		if depth != (concurrency.Depth{Waiting: depth.Waiting}) || done+int(depth.Waiting) < jobs {
			r.violation("a stop has left the jobs %+v after %d of %d have succeeded, want the others waiting", depth, done, jobs)
		}
		if depth.Waiting > 0 {
			r.swarm.reached(pathStoppedWorker)
		}
	}
}

// playLateAcks lets a named job snooze or exceed its time limit, and acknowledges its old deliveries during the later ones.
func (r *workRound) playLateAcks(ctx context.Context) {
	q := concurrency.NewQueue(r.client, r.name, concurrency.Visibility(outlastingTTL), concurrency.Backoff(0, 0))
	if !r.push(q, 1) {
		return
	}

	const snoozes, hangs = "snoozes", "hangs"
	script := []string{oneOf(r.rng, snoozes, hangs), oneOf(r.rng, snoozes, hangs), snoozes, "succeeds"}
	snooze, inTx := oneOf(r.rng, 0, time.Second), r.rng.IntN(2) == 0
	limit := r.swarm.scaled(time.Second)
	workCtx, stop := context.WithTimeout(ctx, 20*limit)
	defer stop()

	running := make(chan struct{}, 1) // guards ids; a wait for a mutex would stop virtual time
	var ids []string
	r.work(workCtx, q, func(jobCtx context.Context, m concurrency.Message) error {
		running <- struct{}{}
		defer func() { <-running }()
		if slices.Contains(ids, m.ID) {
			r.violation("the delivery ID %s has repeated", m.ID)
		}
		if len(ids) > 0 {
			r.ackLate(q, ids[len(ids)-1], inTx)
			r.checkStillTaken(jobCtx, q)
		}
		ids = append(ids, m.ID)

		switch script[min(len(ids), len(script))-1] {
		case snoozes:
			return concurrency.Snooze(snooze)
		case hangs:
			<-jobCtx.Done()
			r.ackLate(q, m.ID, inTx)
		default:
			stop()
		}
		return nil
	}, concurrency.Timeout(limit))
	running <- struct{}{} // an aborted handler must not outlive the run
	<-running
}

// ackLate acknowledges a delivery that is over.
func (r *workRound) ackLate(q *concurrency.Queue, id string, inTx bool) {
	r.call(func(ctx context.Context) (err error) {
		if inTx {
			_, err = r.client.Transact(ctx, func(tx *client.Tx) error { return q.AckTx(tx, id) })
		} else {
			err = q.Ack(ctx, id)
		}
		switch {
		case err == nil:
			r.violation("the late ack of %s has succeeded", id)
		case errors.Is(err, concurrency.ErrNotTaken):
			r.swarm.reached(pathLateAck)
			return nil
		}
		return err
	})
}

func (r *workRound) checkStillTaken(jobCtx context.Context, q *concurrency.Queue) {
	r.call(func(ctx context.Context) error {
		state, err := q.JobState(ctx, "0")
		if err == nil && state != concurrency.JobTaken && jobCtx.Err() == nil {
			r.violation("a late ack has left the running job's name in the state %s", state)
		}
		return err
	})
}

// playCrashes lets job 0 crash each worker that runs it, while the others run too.
func (r *workRound) playCrashes(ctx context.Context) {
	const jobs = 4
	opts := []concurrency.QueueOption{concurrency.Visibility(r.swarm.shortTTL()), concurrency.MaxAttempts(oneOf(r.rng, 2, 3))}
	q := concurrency.NewQueue(r.client, r.name, opts...)
	if !r.push(q, jobs) {
		return
	}

	for ctx.Err() == nil {
		r.workUntilCrash(ctx, jobs, opts)
		depth, certain := r.depth(q)
		switch {
		case !certain:
			return
		case depth.Dead > 1:
			r.violation("a crashing job has made dead letters of its neighbors: got the jobs %+v", depth)
			return
		case depth == concurrency.Depth{Dead: 1}:
			r.swarm.reached(pathOnlyPoison)
			return
		}
	}
}

// workUntilCrash runs a worker with a client of its own, which a crash closes. Without a crash, it stops after a while.
func (r *workRound) workUntilCrash(ctx context.Context, slots int, opts []concurrency.QueueOption) {
	s := r.swarm
	host := fmt.Sprint(r.feature, r.number, "-process")
	cfg := s.clientConfig(host)
	cfg.CloseTimeout = time.Nanosecond
	cl := s.cluster.Connect(host, cfg)
	defer cl.Close()

	workCtx, stop := context.WithTimeout(ctx, 3*s.shortTTL())
	defer stop()
	var crashed atomic.Bool
	untilCrash := s.scaled(300 * time.Millisecond)
	handle := func(jobCtx context.Context, m concurrency.Message) error {
		if string(m.Value) != "0" {
			sleepFor(jobCtx, 2*untilCrash)
		} else if sleepFor(jobCtx, untilCrash) {
			crashed.Store(true)
			_ = cl.Close()
			stop()
		}
		return nil
	}
	onError := func(concurrency.Message, error) {
		if !crashed.Load() {
			r.failed.Store(true)
		}
	}
	q := concurrency.NewQueue(cl, r.name, opts...)
	err := q.Work(workCtx, handle, concurrency.Concurrency(slots), concurrency.Grace(0), concurrency.OnError(onError))
	if err != nil && !crashed.Load() {
		r.violation("the worker has ended with %v", err)
	}
}
