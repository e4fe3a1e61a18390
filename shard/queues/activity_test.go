package queues

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// TestActivityIsBounded: a replica remembers a limited number of queues, and one that it has had to forget does not seem to be unserved.
func TestActivityIsBounded(t *testing.T) {
	var a activity
	began := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	first := revision.FromTime(began)
	for i := range 3 * maxGenerationQueues {
		a.noteEnd(queue.PrefixOf(fmt.Sprint(i)), first+uint64(i))
	}
	if got := len(a.current) + len(a.previous); got > 2*maxGenerationQueues {
		t.Errorf("it remembers %d queues, want at most %d", got, 2*maxGenerationQueues)
	}
	for i := range 3 * maxGenerationQueues {
		if got := a.of(queue.PrefixOf(fmt.Sprint(i))).endedAt; got < first+uint64(i) {
			t.Fatalf("queue %d: got the last delivery at %d, want at least %d", i, got, first+uint64(i))
		}
	}

	for i := range 3 * maxPlaceholders {
		a.notePlaceholders(&fsm.DeliveryEnd{Placeholder: fmt.Sprint(i)})
	}
	if got := len(a.placeholders); got > maxPlaceholders {
		t.Errorf("it remembers %d placeholders, want at most %d", got, maxPlaceholders)
	}

	// Only the queues that remain in use outlast two generations.
	a.noteEnd(jobs, first).failures = failingAfter
	for i := range 2 {
		a.noteEnd(jobs, revision.FromTime(began.Add(time.Duration(i+1)*(generationLength+time.Minute))))
	}
	if got := len(a.current) + len(a.previous); got != 1 || a.of(jobs).failures != failingAfter {
		t.Errorf("it remembers %d queues and %+v, want one with its failures", got, a.of(jobs))
	}
}
