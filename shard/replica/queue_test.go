package replica

import (
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
)

func takeWakeup(q *queue) bool {
	select {
	case <-q.wake:
		return true
	default:
		return false
	}
}

// TestQueueWakesWhenItMatters: the proposer is woken by the first waiting group, and by the one that completes a batch.
// The groups in between wait for an entry in flight anyway.
func TestQueueWakesWhenItMatters(t *testing.T) {
	const size = 100
	q := newQueue(10, 1000, 3*size)
	push := func() {
		t.Helper()
		p := newProposal(new(logpb.Group))
		p.size = size
		if err := q.push(p); err != nil {
			t.Fatal(err)
		}
	}

	for i, want := range []bool{true, false, true, false} {
		push()
		if takeWakeup(q) != want {
			t.Errorf("push %d: woken %v, want %v", i, !want, want)
		}
	}
	if nonEmpty, full, _ := q.waiting(); !nonEmpty || !full {
		t.Errorf("waiting: %v, full: %v, want both", nonEmpty, full)
	}

	if n := len(q.takeBatch(0)); n != 3 {
		t.Errorf("a batch of %d groups, want 3", n)
	}
	if nonEmpty, full, _ := q.waiting(); !nonEmpty || full {
		t.Errorf("waiting: %v, full: %v, want a group and no batch", nonEmpty, full)
	}
	if n := len(q.takeBatch(0)); n != 1 {
		t.Errorf("a batch of %d groups, want the last one", n)
	}

	push()
	if !takeWakeup(q) {
		t.Error("the first group after the queue was empty caused no wakeup")
	}
}
