package replica

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TestPause: the pause after an entry grows with its steps toward the duration of an entry, but not with a single stall.
func TestPause(t *testing.T) {
	const ms = time.Millisecond
	synctest.Test(t, func(t *testing.T) {
		var p pacer
		wake := make(chan struct{}, 1)
		prepare := []*logpb.Command{{Op: &logpb.Command_Prepare{Prepare: new(logpb.Prepare)}}}
		for _, tc := range []struct {
			steps      int
			took, want time.Duration
		}{{1, 8 * ms, 0}, {1, 8 * ms, 0}, {2, 8 * ms, 4 * ms}, {8, 8 * ms, 7 * ms}, {8, time.Second, 7 * ms}} {
			prop := newProposal(&logpb.Group{Commands: slices.Repeat(prepare, tc.steps)})
			prop.urgency = paced
			began := time.Now()
			p.noteEntry([]*proposal{prop}, tc.took, wake)
			for p.minUrgency() != paced {
				<-wake
			}
			if got := time.Since(began); got != tc.want {
				t.Errorf("%d steps in %v: got a pause of %v, want %v", tc.steps, tc.took, got, tc.want)
			}
		}
	})
}

// TestWriteEndsPause: during a pause, a plain write gets an entry, which also takes the steps that wait.
func TestWriteEndsPause(t *testing.T) {
	q := newQueue(10, 1000, 1000)
	for _, u := range []urgency{paced, immediate} {
		p := newProposal(new(logpb.Group))
		p.urgency = u
		if err := q.push(p); err != nil {
			t.Fatal(err)
		}
		if !takeWakeup(q) {
			t.Errorf("urgency %d caused no wakeup", u)
		}
		if got, want := q.state(immediate).due, u == immediate; got != want {
			t.Errorf("urgency %d: an entry is due: got %v, want %v", u, got, want)
		}
	}
	if n := len(q.takeBatch(0)); n != 2 {
		t.Errorf("got a batch of %d groups, want 2", n)
	}
}
