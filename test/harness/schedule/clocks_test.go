package schedule

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/shard/hlc"
)

type idleTarget struct{}

func (idleTarget) Begin(Event) (func() error, error) { return nil, nil }

// TestWrongClocks: only faults that can move the median excuse an early job, and only until their readings have expired.
func TestWrongClocks(t *testing.T) {
	clock := func(node int, start, amount time.Duration) Event {
		return Event{Fault: ClockJump, Node: node, Start: start, Duration: time.Second, Amount: amount}
	}
	const ahead, behind, later = time.Hour, -time.Hour, 2 * hlc.PeerReadingTTL

	for name, tc := range map[string]struct {
		faults Schedule
		want   bool
	}{
		"one clock":           {Schedule{clock(0, 0, ahead), clock(0, 2*time.Second, ahead)}, false},
		"two ahead":           {Schedule{clock(0, 0, ahead), clock(1, 0, ahead)}, true},
		"two behind":          {Schedule{clock(0, 0, behind), clock(1, 0, behind)}, true},
		"opposite directions": {Schedule{clock(0, 0, ahead), clock(1, 0, behind)}, false},
		"one after the other": {Schedule{clock(0, 0, ahead), clock(1, later, ahead)}, false},
		"with a crash":        {Schedule{{Fault: Crash, Node: 2, Duration: time.Second}, clock(0, 0, behind)}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var clocks WrongClocks
				began := time.Now()
				if _, err := Play(t.Context(), tc.faults, clocks.Track(idleTarget{})); err != nil {
					t.Fatal(err)
				}
				if got := clocks.MovedMedian(began, time.Now()); got != tc.want {
					t.Errorf("got %v, want %v", got, tc.want)
				}
				if clocks.MovedMedian(began.Add(-time.Minute), began.Add(-time.Second)) {
					t.Error("got a wrong median before the faults")
				}

				time.Sleep(hlc.PeerReadingTTL)
				if clocks.MovedMedian(time.Now(), time.Now()) {
					t.Error("got a wrong median after the readings have expired")
				}
			})
		})
	}
}
