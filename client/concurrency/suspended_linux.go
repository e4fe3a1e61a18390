package concurrency

import (
	"time"

	"golang.org/x/sys/unix"
)

// suspended returns how long the host has been suspended since boot. CLOCK_BOOTTIME includes that time, and
// CLOCK_MONOTONIC does not.
var suspended = func() time.Duration {
	const maxAttempts = 10
	for attempt := 1; ; attempt++ {
		before := readClock(unix.CLOCK_MONOTONIC)
		sinceBoot := readClock(unix.CLOCK_BOOTTIME)
		after := readClock(unix.CLOCK_MONOTONIC)

		// If the thread was preempted between the readings, their difference is inaccurate.
		if after-before < time.Millisecond || attempt == maxAttempts {
			return sinceBoot - before
		}
	}
}

func readClock(id int32) time.Duration {
	var t unix.Timespec
	if unix.ClockGettime(id, &t) != nil { // all versions of Linux that Go supports have these clocks
		return 0
	}
	return time.Duration(t.Nano())
}
