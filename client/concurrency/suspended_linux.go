package concurrency

import (
	"time"

	"golang.org/x/sys/unix"
)

// suspended returns how long the host has been suspended since boot.
var suspended = func() time.Duration {
	for tries := 1; ; tries++ {
		before := readClock(unix.CLOCK_MONOTONIC)
		sinceBoot := readClock(unix.CLOCK_BOOTTIME)
		after := readClock(unix.CLOCK_MONOTONIC)
		if after-before < time.Millisecond || tries == 10 { // otherwise this thread was interrupted between the calls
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
