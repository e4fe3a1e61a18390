package twophase

import (
	"testing"
	"time"
)

// TestRepeatedStalls: each stall of a sequencer is too short to give it up, and is followed by quick waves of 4 ms.
func TestRepeatedStalls(t *testing.T) {
	for _, tc := range []struct {
		name       string
		quickWaves int
		want       bool
	}{
		{name: "stalled most of the time", quickWaves: 3, want: true},
		{name: "stalled half of the time", quickWaves: 12, want: true},
		{name: "stalled a fifth of the time", quickWaves: 50, want: false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var selection sequencerSelection
			givenUp := false
			for range 3 {
				givenUp = givenUp || selection.isTooSlow(50*time.Millisecond, 3*time.Millisecond)
				for range tc.quickWaves {
					givenUp = givenUp || selection.isTooSlow(time.Millisecond, 3*time.Millisecond)
				}
			}

			if givenUp != tc.want {
				t.Errorf("given up: got %v, want %v", givenUp, tc.want)
			}
		})
	}
}
