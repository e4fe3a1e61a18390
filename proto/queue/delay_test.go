package queue

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// TestEndedEarly: the remaining delay of a message without a timer does not depend on how far its producer's clock is ahead.
func TestEndedEarly(t *testing.T) {
	pushed := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, ahead := range []time.Duration{0, time.Hour} {
		producer := pushed.Add(ahead)
		m := Message{
			Entry: Entry{ModRevision: revision.FromTime(pushed)},
			ID:    DelayedUntil(producer.Add(time.Minute)) + "-" + Position(0, revision.FromTime(producer), 1) + ".0",
		}
		for _, want := range []time.Duration{time.Minute, 0} {
			if left, early := m.EndedEarly(pushed.Add(time.Minute - want)); left != want || early != (want > 0) {
				t.Errorf("%v ahead: got %v and %v, want %v left", ahead, left, early, want)
			}
		}
	}
}
