package consul

import (
	"slices"
	"time"
)

// workQueue runs a bounded number of jobs of one kind, the longest due first.
type workQueue struct {
	freeWorkers int   // how many more jobs may run; negative after moveToSlowCalls
	pending     []job // sorted by dueTime
}

// job is work for a check.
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
		t := q.pending[0]
		q.pending = q.pending[1:]
		c := t.check
		if c.queue != nil { // another job for the check has started since the tick
			continue
		}

		q.freeWorkers--
		c.queue, c.started = q, time.Now()
		k.jobs.Go(func() {
			t.run()

			k.mu.Lock()
			defer k.mu.Unlock()
			queue := c.queue // moveToSlowCalls may have changed it
			c.queue, c.ended = nil, time.Now()
			queue.freeWorkers++
			k.startJobs(queue)
		})
	}
}

// moveToSlowCalls moves a long-running call to slowCalls, even if that exceeds their limit. This immediately frees a slot
// for fast calls. mu is held.
func (k *checkRunner) moveToSlowCalls(c *checkState, now time.Time) {
	if c.queue == &k.fastCalls && now.Sub(c.started) >= slowCallTime && k.slowCalls.freeWorkers > -maxFastCalls {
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
