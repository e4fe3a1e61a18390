package queues

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/queue"
)

// TestQueueInUseIsNotEvicted: a push wakes a waiting consumer however many other queues have been used meanwhile, even if its
// queue was once unused.
func TestQueueInUseIsNotEvicted(t *testing.T) {
	for _, reset := range []bool{false, true} {
		t.Run(fmt.Sprint("reset=", reset), func(t *testing.T) {
			qs := New(nil /* replica */)
			jobs := queue.PrefixOf("jobs")
			qs.Open(jobs).Close()
			if reset {
				qs.Reset()
			}

			q := qs.Open(jobs)
			defer q.Close()
			waiter := q.Join(true /* last */)
			for i := range 2 * maxQueues {
				qs.Open(queue.PrefixOf(fmt.Sprint(i))).Close()
			}

			qs.OnChanges([]fsm.QueueChange{{Prefix: jobs}})
			select {
			case <-waiter.Woken:
			default:
				t.Error("a push did not wake the waiting consumer")
			}
			if got, want := len(qs.byPrefix), maxQueues+1; got != want {
				t.Errorf("%d queues are tracked, want %d", got, want)
			}
		})
	}
}
