package replica

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TestWindowAcrossLeaders: a window that passes through many leaders expires no revision early, is late by at most a few
// steps, and stays small. The revision is the number of seconds since the start.
func TestWindowAcrossLeaders(t *testing.T) {
	const length, step = 640, 640 / revisionWindowSteps
	windows := []*revisionWindow{{length: length * time.Second}, {length: length * time.Second}}
	start, leader := time.Now(), 0

	for second := uint64(1); second < 10*length; second++ {
		now := start.Add(time.Duration(second) * time.Second)
		if second%97 == 0 {
			logged := &logpb.RevisionAges{Samples: windows[leader].ages(now)}
			leader = 1 - leader
			if second%3 == 0 { // the node was restarted
				windows[leader].samples = nil
			}
			windows[leader].merge(now, logged)
		}

		w := windows[leader]
		w.add(now, second)
		if len(w.samples) > revisionWindowSteps+2 {
			t.Fatalf("got %d samples after %d s, want at most %d", len(w.samples), second, revisionWindowSteps+2)
		}

		expired := w.newestExpired(now)
		if expired != 0 && second-expired < length {
			t.Fatalf("a revision expired after %d s, want at least %d s", second-expired, length)
		}
		if second-expired > length+2*step {
			t.Fatalf("a revision is kept for %d s, want at most %d s", second-expired, length+2*step)
		}
	}
}
