package schedule

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/shard/hlc"
)

type idleTarget struct{}

func (idleTarget) Begin(Event) (func() error, error) { return nil, nil }

// TestWrongClocks: it takes the clock faults of two nodes to excuse an early job, and only until their readings have expired.
func TestWrongClocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var clocks WrongClocks
		began := time.Now()
		play := func(s ...Event) {
			if _, err := Play(t.Context(), s, clocks.Track(idleTarget{})); err != nil {
				t.Fatal(err)
			}
		}

		play(Event{Fault: ClockJump, Node: 0}, Event{Fault: ClockStrobe, Node: 0}, Event{Fault: Crash, Node: 1})
		if clocks.SeveralSince(began) {
			t.Error("got several wrong clocks after the faults of one")
		}

		play(Event{Fault: ClockStrobe, Node: 1})
		if !clocks.SeveralSince(began) {
			t.Error("got at most one wrong clock after the faults of two")
		}

		time.Sleep(hlc.PeerReadingTTL)
		if clocks.SeveralSince(time.Now()) {
			t.Error("got several wrong clocks after their readings have expired")
		}
	})
}
