// Package workers runs short tasks on reused goroutines.
package workers

import (
	"sync"
	"sync/atomic"
)

// maxIdleWorkers bounds the goroutines, and thus the stacks, that a Pool keeps for reuse.
const maxIdleWorkers = 32

// Pool runs tasks on reused goroutines, whose stacks have already grown. With small batches of gets, growing a new
// stack for each message takes 6% of a node's CPU time. The pool does not limit concurrency.
type Pool struct {
	owner *sync.WaitGroup // waits for the workers
	stop  <-chan struct{} // once it is closed, workers exit instead of waiting for a task
	tasks chan func()     // unbuffered, so a task never waits behind another
	idle  atomic.Int32
}

// NewPool returns a pool whose workers belong to owner, and exit once stop is closed.
func NewPool(owner *sync.WaitGroup, stop <-chan struct{}) *Pool {
	return &Pool{owner: owner, stop: stop, tasks: make(chan func())}
}

// Start runs a task on an idle worker, or on a new one. It does not block.
func (p *Pool) Start(task func()) {
	select {
	case p.tasks <- task:
	default:
		// Capturing the task itself would keep its request in memory for as long as the worker lives.
		first := make(chan func(), 1)
		first <- task
		p.owner.Go(func() {
			for task := <-first; task != nil; task = p.nextTask() {
				task()
			}
		})
	}
}

// nextTask waits for a task. It returns nil if the worker should exit.
func (p *Pool) nextTask() func() {
	idle := p.idle.Add(1)
	defer p.idle.Add(-1)
	if idle > maxIdleWorkers {
		return nil
	}
	select {
	case task := <-p.tasks:
		return task
	case <-p.stop:
		return nil
	}
}
