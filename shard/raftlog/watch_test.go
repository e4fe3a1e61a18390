package raftlog

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/shard/latency"
)

// Writes make a disk slow only by the time in which the process was running. Timeouts still see their whole duration.
func TestCPUWaitIsNotDiskTime(t *testing.T) {
	const pause = 60 * time.Millisecond
	for diskTime, wantSlow := range map[time.Duration]bool{time.Millisecond: false, 100 * time.Millisecond: true} {
		synctest.Test(t, func(t *testing.T) {
			w := writeWatch{createdAt: time.Now(), latency: new(latency.Window)}
			for range 50 {
				w.begin()
				time.Sleep(diskTime + pause)
				// Two timers notice the same pause.
				w.latency.CPUWait.Observe(time.Now().Add(-pause))
				w.latency.CPUWait.Observe(time.Now().Add(-pause))
				w.end()
			}

			got := w.latency.Summary(0)
			if got.IsSlow() != wantSlow {
				t.Errorf("got %+v, want slow: %t", got, wantSlow)
			}
			if got.Longest != diskTime+pause {
				t.Errorf("longest write: got %v, want %v", got.Longest, diskTime+pause)
			}
		})
	}
}

// A write waits for the CPU rather than for the disk if that takes most of its time, and stays so classified until the next one.
func TestWaitsForCPU(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l Log
		w := &l.writeWatch
		w.createdAt = time.Now()
		w.latency = new(latency.Window)
		for _, pause := range []time.Duration{800 * time.Millisecond, 200 * time.Millisecond} {
			want := pause > time.Second/2
			w.begin()
			time.Sleep(time.Second)
			w.latency.CPUWait.Observe(time.Now().Add(-pause))
			if got := l.WaitsForCPU(); got != want {
				t.Errorf("during a write with a pause of %v: got %t, want %t", pause, got, want)
			}

			w.end()
			if got := l.WaitsForCPU(); got != want {
				t.Errorf("after a write with a pause of %v: got %t, want %t", pause, got, want)
			}
			if got := l.LastCPUWait(); got != pause {
				t.Errorf("got a CPU wait of %v, want %v", got, pause)
			}
		}
	})
}
