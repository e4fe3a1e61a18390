package follow

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// compactedSink is an empty sink. The cluster always drops its history before the sink has copied all keys.
type compactedSink struct {
	Sink
	stop        func()
	attempts    int
	historyLost int // calls of HistoryLost
}

func (s *compactedSink) Resume(context.Context, *Follower) (uint64, LastChanges, error) {
	s.attempts++
	if s.attempts == 10 {
		s.stop()
	}
	return 0, nil, fmt.Errorf("read all keys: %w, the oldest revision is %d", client.ErrCompacted, s.attempts)
}

func (s *compactedSink) HistoryLost(context.Context, string) { s.historyLost++ }

// TestHistoryDroppedDuringCopy: if copying all keys takes longer than the cluster keeps its history, Run pauses before it
// tries again, reports this once, and does not report the loss of changes.
func TestHistoryDroppedDuringCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		sink := &compactedSink{stop: stop}
		began := time.Now()
		reports := 0
		_ = Run(ctx, nil, sink, Options{ // returns only when ctx ends
			Reportf: func(string, ...any) { reports++ }, IsFatal: func(error) bool { return false },
		})
		if elapsed := time.Since(began); elapsed < 9*RetryInterval || sink.historyLost > 0 || reports != 1 {
			t.Errorf("10 attempts took %v, with %d reports and %d losses", elapsed, reports, sink.historyLost)
		}
	})
}
