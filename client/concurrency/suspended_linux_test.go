package concurrency

import (
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestSuspendMeter: the time between clock readings never counts as a suspension, and a real one counts in full.
func TestSuspendMeter(t *testing.T) {
	const maxStep = 100 * time.Microsecond
	var awake, step time.Duration
	asleep := time.Hour
	meter := newSuspendMeter(func(id int32) time.Duration {
		step = (step + 37*time.Microsecond) % maxStep
		awake += step
		if id == unix.CLOCK_BOOTTIME {
			return awake + asleep
		}
		return awake
	})

	for range 100 {
		if got := meter.read(); got != 0 {
			t.Fatalf("got %v without a suspension, want 0", got)
		}
	}
	asleep += time.Minute
	if got := meter.read(); (got - time.Minute).Abs() > maxStep {
		t.Errorf("got %v, want a minute", got)
	}
}
