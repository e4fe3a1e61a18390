package concurrency

import (
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// suspended returns how long the host has been suspended since the process started.
var suspended = newSuspendMeter(readClock).read

// suspendMeter compares CLOCK_BOOTTIME, which includes suspensions, with CLOCK_MONOTONIC, which does not. The two cannot be
// read atomically, so it ignores any difference that the time between the readings explains. Its result then changes only
// after a suspension.
type suspendMeter struct {
	readClock func(id int32) time.Duration
	initial   time.Duration // upper bound of the difference at the start

	mu     sync.Mutex    // guards latest
	latest time.Duration // upper bound of the difference after the latest suspension
}

func newSuspendMeter(readClock func(id int32) time.Duration) *suspendMeter {
	m := &suspendMeter{readClock: readClock}
	_, m.initial = m.difference()
	m.latest = m.initial
	return m
}

func (m *suspendMeter) read() time.Duration {
	atLeast, atMost := m.difference()
	m.mu.Lock()
	defer m.mu.Unlock()
	if atLeast > m.latest {
		m.latest = atMost
	}
	return m.latest - m.initial
}

// difference returns bounds for how far CLOCK_BOOTTIME is ahead.
func (m *suspendMeter) difference() (atLeast, atMost time.Duration) {
	const maxAttempts = 10
	for attempt := 1; ; attempt++ {
		before := m.readClock(unix.CLOCK_MONOTONIC)
		sinceBoot := m.readClock(unix.CLOCK_BOOTTIME)
		after := m.readClock(unix.CLOCK_MONOTONIC)

		// If the thread was preempted between the readings, the bounds are far apart.
		if after-before < time.Millisecond || attempt == maxAttempts {
			return sinceBoot - after, sinceBoot - before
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
