package main

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// TestProcessors: the number of processors is high during page faults and for some time after that. An idle process has two,
// so that one page fault on a stalled disk does not block it.
func TestProcessors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var faults, cpu, procs atomic.Int64
		var requests atomic.Uint64
		var quota atomic.Bool
		procs.Store(diskProcs)
		p := processors{
			normalProcs: 3,
			readUsage:   func() usage { return usage{pageFaults: faults.Load(), cpuTime: time.Duration(cpu.Load())} },
			activity:    requests.Load,
			hasQuota:    quota.Load,
			setProcs:    func(n int) { procs.Store(int64(n)) },
			occupy:      sleep,
		}
		go p.run(t.Context()) // which ends with the quota, and the test waits for it

		var got []int64
		sample := func(after time.Duration) {
			time.Sleep(after)
			got = append(got, procs.Load())
		}

		sample(quietPeriod - time.Second)
		sample(2 * time.Second) // no request since the start, nor a read from the disk
		faults.Add(minPageFaults - 1)
		sample(time.Second)
		requests.Add(1)
		sample(2 * usageInterval)

		for range 100 {
			faults.Add(minPageFaults)
			time.Sleep(usageInterval)
		}
		requests.Add(1)
		sample(quietPeriod - time.Second)
		requests.Add(1)
		sample(2 * time.Second)
		sample(quietPeriod)
		cpu.Add(int64(minBusyCPUTime)) // work for an earlier request
		sample(2 * usageInterval)

		if want := []int64{diskProcs, 2, 2, 3, diskProcs, 3, 2, 3}; !slices.Equal(got, want) {
			t.Errorf("there were %d processors, want %d", got, want)
		}
		quota.Store(true)
	})
}

// TestProcessorIsOccupiedOnlyUnderLoad: steady requests keep a processor occupied, but the polls of a waiting client do not.
func TestProcessorIsOccupiedOnlyUnderLoad(t *testing.T) {
	const requestCount = 20
	for gap, want := range map[time.Duration]int64{usageInterval / 2: requestCount / 2, 5 * time.Second: requestCount} {
		synctest.Test(t, func(t *testing.T) {
			var requests atomic.Uint64
			var occupied atomic.Int64
			p := processors{
				normalProcs: 3,
				readUsage:   func() usage { return usage{} },
				activity:    requests.Load,
				hasQuota:    func() bool { return false },
				setProcs:    func(int) {},
				occupy: func(ctx context.Context, d time.Duration) {
					occupied.Add(1)
					sleep(ctx, d)
				},
			}
			go p.run(t.Context())

			time.Sleep(time.Millisecond) // so that no request coincides with the end of an interval
			for range requestCount {
				requests.Add(1)
				time.Sleep(gap)
			}
			time.Sleep(quietPeriod)
			if got := occupied.Load(); got != want {
				t.Errorf("%d requests, %v apart, have occupied a processor for %d intervals, want %d", requestCount, gap, got, want)
			}
		})
	}
}
