package overlap

import "testing"

// TestSteadyLoad: at any rate, reads wait for only a small part of a round trip, and the batches in flight are bounded.
func TestSteadyLoad(t *testing.T) {
	// One read arrives per unit of time.
	for _, roundTrip := range []int{1, 10, 30, 100, 1000, 3000} {
		var completions []int
		waiting := 0
		for now := range 20 * roundTrip {
			if len(completions) > 0 && completions[0] == now {
				completions = completions[1:]
			}
			waiting++
			if MayStart(waiting, len(completions)) {
				completions = append(completions, now+roundTrip)
				waiting = 0
			}

			if len(completions) > MaxInFlight {
				t.Fatalf("got %d batches in flight, want at most %d", len(completions), MaxInFlight)
			}
			if now > 10*roundTrip && waiting > roundTrip/10 {
				t.Fatalf("a read waits for %d of a round trip of %d, want at most a tenth", waiting, roundTrip)
			}
		}
	}
}
