package workers

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
)

// TestPool: a blocked task delays no other, a bounded number of workers is reused, and stopping loses no task.
func TestPool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const burst = 3 * maxIdleWorkers
		var workers sync.WaitGroup
		var started atomic.Int32
		stop, release := make(chan struct{}), make(chan struct{})
		p := NewPool(&workers, stop)

		expect := func(stage string, wantStarted, wantIdle int32) {
			t.Helper()
			synctest.Wait()
			if got := started.Load(); got != wantStarted {
				t.Errorf("%s: got %d started tasks, want %d", stage, got, wantStarted)
			}
			if got := p.idle.Load(); got != wantIdle {
				t.Errorf("%s: got %d idle workers, want %d", stage, got, wantIdle)
			}
		}
		startBlocked := func(until chan struct{}) {
			p.Start(func() {
				started.Add(1)
				<-until
			})
		}

		for range burst {
			startBlocked(release)
		}
		expect("during the burst", burst, 0)
		close(release)
		expect("after the burst", burst, maxIdleWorkers)
		startBlocked(stop)
		expect("with one more task", burst+1, maxIdleWorkers-1)

		close(stop)
		startBlocked(stop)
		workers.Wait()
		expect("after the stop", burst+2, 0)
	})
}
