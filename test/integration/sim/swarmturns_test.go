package sim

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// These workloads check that every job gets its turn, and that a name has one run at a time.

const (
	hotNames     = "hot-names"
	freeHandlers = "free-handlers"
	nameRuns     = "name-runs"

	pathHotNameRuns     = "a name that is put often runs in its turn"
	pathSuspectAndLong  = "suspect runs next to a long job"
	pathRunAfterAborted = "a name runs again after an aborted handler"
)

var _ = registerFeatures(
	feature{name: hotNames, percent: 15, paths: []string{pathHotNameRuns}, start: workRounds(hotNames, (*workRound).playHotName)},
	feature{
		name:     freeHandlers,
		percent:  15,
		disturbs: fewDeletedKeys,
		paths:    []string{pathSuspectAndLong},
		start:    workRounds(freeHandlers, (*workRound).playSuspects),
	},
	feature{name: nameRuns, percent: 15, paths: []string{pathRunAfterAborted}, start: workRounds(nameRuns, (*workRound).playNameRuns)},
)

// put returns a request that puts a number under the name "hot", perhaps in a cross-shard transaction.
func (r *workRound) put(q *concurrency.Queue, number int) func(context.Context) error {
	value := fmt.Append(nil, number)
	count := client.Txn{Then: []client.Op{client.OpIncrement(r.feature, 1)}}
	return oneOf(r.rng,
		func(ctx context.Context) error { return errorOf(q.PutJob(ctx, "hot", value)) },
		func(ctx context.Context) error {
			return errorOf(concurrency.JobTxn{Txn: count, ThenJobs: []concurrency.JobOp{q.PutJobOp("hot", value)}}.Commit(ctx, r.client))
		})
}

func (r *workRound) pushValue(q *concurrency.Queue, value string) bool {
	return r.call(func(ctx context.Context) error { return q.Push(ctx, []byte(value)) })
}

// playHotName puts a name during each pop, behind a steady backlog. The bound on its wait counts jobs, so it holds under all faults: the
// name runs before any job that was pushed after its first put.
func (r *workRound) playHotName(ctx context.Context) {
	q := concurrency.NewQueue(r.client, r.name, concurrency.Visibility(outlastingTTL))
	backlog := 1 + r.rng.IntN(3)
	for range backlog {
		r.pushValue(q, "earlier")
	}
	r.call(r.put(q, 0))

	for pops := 1; ctx.Err() == nil && !r.failed.Load() && r.pushValue(q, "later"); pops++ {
		var m concurrency.Message
		var racing sync.WaitGroup
		put, putDelay, popDelay := r.put(q, pops), r.roundTrips(2), r.roundTrips(4)
		racing.Go(func() {
			time.Sleep(putDelay)
			r.call(put)
		})
		time.Sleep(popDelay)
		r.call(func(ctx context.Context) (err error) {
			m, err = q.TryPop(ctx)
			return err
		})
		racing.Wait()
		if r.failed.Load() {
			return
		}
		if pops <= backlog {
			continue
		}

		if number, _ := strconv.Atoi(string(m.Value)); m.Name != "hot" || number < pops-1 {
			r.violation("a put has lost its place: got %q behind a backlog of %d, want the name with its last value", m.Value, backlog)
		}
		r.swarm.reached(pathHotNameRuns)
		return
	}
}

// playSuspects gives a worker long jobs, the jobs of a crashed consumer, and a stream of short ones. It always has a free handler, so
// without faults, the wait of each short job is bounded. A suspect never starts next to a last attempt.
func (r *workRound) playSuspects(ctx context.Context) {
	const maxAttempts, probes = 2, 20
	visibility := r.swarm.shortTTL()
	q := concurrency.NewQueue(r.client, r.name, concurrency.Visibility(visibility), concurrency.MaxAttempts(maxAttempts))
	lengths := map[string]time.Duration{"long": 5 * visibility, "brief": visibility / 3}
	if !r.leaveJobs(q) {
		return
	}

	var mu sync.Mutex
	running := make(map[context.Context]concurrency.Message)
	waiting := make(map[string]time.Time) // since when
	handle := func(jobCtx context.Context, m concurrency.Message) error {
		mu.Lock()
		delete(waiting, string(m.Value))
		if m.Attempts > maxAttempts {
			r.violation("job %s was taken for attempt %d", m.Value, m.Attempts)
		}
		for otherCtx, other := range running {
			if !m.Alone || otherCtx.Err() != nil {
				continue
			}
			if other.Attempts == maxAttempts {
				r.violation("the suspect %s has begun next to the last attempt of %s", m.Value, other.Value)
			}
			r.swarm.reached(pathSuspectAndLong)
		}
		running[jobCtx] = m
		mu.Unlock()

		sleepFor(jobCtx, lengths[string(m.Value)])
		mu.Lock()
		defer mu.Unlock()
		delete(running, jobCtx)
		return nil
	}

	workCtx, stop := context.WithCancel(ctx)
	var working sync.WaitGroup
	defer working.Wait()
	defer stop()
	working.Go(func() { r.work(workCtx, q, handle, concurrency.Concurrency(probes), concurrency.Grace(0)) })

	bound := visibility*3/2 + r.swarm.maxCallTime()
	for i := 0; i < probes && sleepFor(ctx, visibility/3); i++ {
		probe := fmt.Sprint("probe", i)
		mu.Lock()
		for value, since := range waiting {
			if waited := time.Since(since); waited > bound && r.swarm.isFaultless() && !r.failed.Load() {
				r.swarm.reportMiss(fmt.Errorf("%s: %s has waited %v next to a free handler, want at most %v", r.name, value, waited, bound))
			}
		}
		waiting[probe] = time.Now()
		mu.Unlock()
		r.pushValue(q, probe)
	}
}

// leaveJobs leaves some jobs with a consumer that has crashed, and a long one waiting, perhaps for its last attempt.
func (r *workRound) leaveJobs(q *concurrency.Queue) bool {
	var last concurrency.Message
	pushAndPop := func(value string) bool {
		return r.pushValue(q, value) && r.call(func(ctx context.Context) (err error) {
			last, err = q.TryPop(ctx)
			if errors.Is(err, concurrency.ErrQueueEmpty) { // a slow pop can lose its message
				return nil
			}
			return err
		})
	}
	for range oneOf(r.rng, 1, 2, 8) {
		if !pushAndPop(oneOf(r.rng, "brief", "brief", "long")) {
			return false
		}
	}
	if r.rng.IntN(2) == 0 {
		return r.pushValue(q, "long")
	}
	return pushAndPop("long") && last.ID != "" && r.call(func(ctx context.Context) error {
		return errorOf(unlessEnded(func(ctx context.Context) error { return q.Nack(ctx, last.ID) })(ctx))
	})
}

// playNameRuns puts rising numbers under a name, while time limits and shutdowns abort handlers that are slow to stop. No timer expires,
// so no two runs may overlap, their numbers may not fall, and a name is free only once its last number has run.
func (r *workRound) playNameRuns(ctx context.Context) {
	const puts = 6
	q := concurrency.NewQueue(r.client, r.name, concurrency.Visibility(outlastingTTL), concurrency.Backoff(0, 0))
	limit := r.swarm.scaled(time.Second)
	// The last one outlives a shutdown.
	windDown, hangingNumber := oneOf(r.rng, r.roundTrips(8), limit, 4*time.Second), r.rng.IntN(puts)

	var mu sync.Mutex
	var handlers sync.WaitGroup
	running, latest, wasAborted := 0, -1, false
	handle := func(jobCtx context.Context, m concurrency.Message) error {
		number, _ := strconv.Atoi(string(m.Value))
		mu.Lock()
		handlers.Add(1)
		defer handlers.Done()
		running++
		if running > 1 || number < latest {
			r.violation("the runs of a name overlap: number %d has begun after %d, and %d are running", number, latest, running)
		}
		if wasAborted {
			r.swarm.reached(pathRunAfterAborted)
		}
		hangs := number >= hangingNumber && !wasAborted
		latest = number
		mu.Unlock()

		if hangs {
			<-jobCtx.Done()
			time.Sleep(windDown)
		}
		mu.Lock()
		defer mu.Unlock()
		running--
		wasAborted = wasAborted || hangs
		return jobCtx.Err()
	}

	workCtx, stop := context.WithCancel(ctx)
	var workers sync.WaitGroup
	for range 2 {
		life := oneOf(r.rng, limit*2/3, time.Hour)
		workers.Go(func() {
			for workCtx.Err() == nil {
				lifeCtx, cancel := context.WithTimeout(workCtx, life)
				r.work(lifeCtx, q, handle, concurrency.Concurrency(2), concurrency.Timeout(limit), concurrency.Grace(0))
				cancel()
			}
		})
	}

	// A put that fails may still be applied after a later one.
	lastPut := -1
	for lastPut < puts-1 && sleepFor(ctx, durationBelow(r.rng, limit)) && r.call(r.put(q, lastPut+1)) {
		lastPut++
	}
	sleepFor(ctx, limit+windDown)
	stop()
	workers.Wait()
	handlers.Wait()

	r.call(func(ctx context.Context) error {
		state, err := q.JobState(ctx, "hot")
		if err == nil && state == concurrency.JobNone && latest < lastPut {
			r.violation("the name is free after its number %d has run, but %d was put", latest, lastPut)
		}
		return err
	})
}
