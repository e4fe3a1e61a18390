package consul

import (
	"slices"
	"time"
)

// workQueue runs jobs of one kind with bounded concurrency, most overdue first.
type workQueue struct {
	freeWorkers int   // how many more jobs may run; negative after moveToSlowCalls
	pending     []job // sorted by dueTime
}

// job is a unit of work for one check.
type job struct {
	dueTime time.Time
	check   *checkState
	run     func()
}

// add queues a job. It is dropped if it has not started by the next tick.
func (q *workQueue) add(due time.Time, c *checkState, do func()) {
	q.pending = append(q.pending, job{due, c, do})
}

// startJobs starts as many pending jobs as the queue's limit allows. Each job that ends starts the next one. mu is
// held.
func (k *checkRunner) startJobs(q *workQueue) {
	for q.freeWorkers > 0 && len(q.pending) > 0 && k.ctx.Err() == nil {
		next := q.pending[0]
		q.pending = q.pending[1:]
		state := next.check
		// Another job for this check may have started since the tick.
		if state.queue != nil {
			continue
		}

		q.freeWorkers--
		state.queue = q
		state.started = time.Now()
		k.jobs.Go(func() {
			next.run()

			k.mu.Lock()
			defer k.mu.Unlock()
			queue := state.queue // moveToSlowCalls may have changed it
			state.queue = nil
			state.ended = time.Now()
			queue.freeWorkers++
			k.startJobs(queue)
		})
	}
}

// moveToSlowCalls moves a long-running probe to slowCalls, which immediately frees a slot for fast probes. It may exceed
// the limit of slowCalls by up to maxFastCalls. mu is held.
func (k *checkRunner) moveToSlowCalls(c *checkState, now time.Time) {
	turnedSlow := c.queue == &k.fastCalls && now.Sub(c.started) >= slowCallTime
	if turnedSlow && k.slowCalls.freeWorkers > -maxFastCalls {
		c.queue = &k.slowCalls
		k.slowCalls.freeWorkers--
		k.fastCalls.freeWorkers++
	}
}

// startAllJobs starts the jobs that a tick has queued. mu is held.
func (k *checkRunner) startAllJobs() {
	for _, q := range []*workQueue{&k.writes, &k.fastCalls, &k.slowCalls} {
		slices.SortFunc(q.pending, func(a, b job) int { return a.dueTime.Compare(b.dueTime) })
		k.startJobs(q)
	}
}
