package main

import (
	"context"
	"os"
	"runtime"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/notify"
)

// The data files are memory-mapped. A goroutine that takes a major page fault holds one of the Go runtime's processors
// (GOMAXPROCS) until the disk read completes. With one processor per core, a few such faults would block all other
// goroutines, so the process runs with diskProcs processors while it is faulting and for quietPeriod afterward.
//
// Otherwise there is one processor per core, plus one that may block on writes to the log. More would cost a sixth of the
// CPU time of reads from memory, because the runtime often wakes idle processors in vain.
//
// An idle process, which only exchanges heartbeats, runs with idleProcs. With a single processor, a page fault on a
// stalled disk would block both the heartbeats and stall detection.
//
// In a container with a CPU quota, GOMAXPROCS is left to the Go runtime, which follows the quota. With more threads, the
// process could exhaust its quota early in a period and be throttled, heartbeats included, until the period ends.
const (
	diskProcs = 8
	idleProcs = 2
	// The process is considered to be reading from disk if it takes at least minPageFaults faults within usageInterval.
	usageInterval = 100 * time.Millisecond
	minPageFaults = 4
	quietPeriod   = 10 * time.Second
	// The process is considered busy if it uses minBusyCPUTime within usageInterval, even without new requests, because it may
	// still be serving an earlier one.
	minBusyCPUTime = usageInterval / 4
)

// processors adapts GOMAXPROCS to the workload.
type processors struct {
	normalProcs int           // GOMAXPROCS when busy without page faults
	readUsage   func() usage  // resource usage of the process so far
	activity    func() uint64 // a number that grows with each request
	hasQuota    func() bool   // reports whether the process has a CPU quota
	setProcs    func(n int)
	occupy      func(ctx context.Context, d time.Duration) // see occupyProcessor
}

// usage is the resource usage of a process.
type usage struct {
	pageFaults int64 // number of page faults that needed the disk
	cpuTime    time.Duration
}

// adjustProcessors adjusts the number of processors until stop is called, unless GOMAXPROCS is set or there is a quota.
func adjustProcessors(hasQuota func() bool, activity func() uint64) (stop func()) {
	normalProcs := runtime.GOMAXPROCS(0) + 1
	if os.Getenv("GOMAXPROCS") != "" || hasQuota() {
		return func() {}
	}

	set := func(n int) { runtime.GOMAXPROCS(n) }
	if normalProcs > diskProcs {
		set = func(int) {} // this many cores always provide enough processors
	}
	p := processors{
		normalProcs: normalProcs,
		readUsage:   processUsage,
		activity:    activity,
		hasQuota:    hasQuota,
		setProcs:    set,
		occupy:      occupyProcessor,
	}
	// A starting node reads files and sizes its pools from GOMAXPROCS.
	p.setProcs(diskProcs)

	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		p.run(ctx)
		runtime.SetDefaultGOMAXPROCS()
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

func processUsage() usage {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		return usage{}
	}
	return usage{pageFaults: u.Majflt, cpuTime: time.Duration(u.Utime.Nano() + u.Stime.Nano())}
}

// run adjusts GOMAXPROCS until ctx is done or a CPU quota appears. It assumes an initial value of diskProcs.
func (p processors) run(ctx context.Context) {
	procs := diskProcs
	lastPageFaults := time.Now()
	lastBusy := time.Now()
	lastQuotaCheck := time.Now()
	used, activity := p.readUsage(), p.activity()
	isBusy := false // in the last interval

	for {
		// Occupying a processor costs up to 0.7% of a core, which the occasional polls of waiting clients do not repay.
		wait := sleep
		if isBusy {
			wait = p.occupy
		}
		wait(ctx, usageInterval)
		if ctx.Err() != nil {
			return
		}

		if time.Since(lastQuotaCheck) >= quietPeriod {
			if p.hasQuota() {
				return
			}
			lastQuotaCheck = time.Now()
		}

		prevUsage, prevActivity := used, activity
		used, activity = p.readUsage(), p.activity()
		if used.pageFaults-prevUsage.pageFaults >= minPageFaults {
			lastPageFaults = time.Now()
		}
		isBusy = activity != prevActivity || used.cpuTime-prevUsage.cpuTime >= minBusyCPUTime
		if isBusy {
			lastBusy = time.Now()
		}

		wanted := idleProcs
		switch {
		case time.Since(lastPageFaults) < quietPeriod:
			wanted = diskProcs
		case time.Since(lastBusy) < quietPeriod:
			wanted = p.normalProcs
		}
		if wanted != procs {
			procs = wanted
			p.setProcs(procs)
		}
	}
}

func sleep(ctx context.Context, d time.Duration) {
	_ = notify.Pause(ctx, d)
}

// occupySyscallTime is the duration of each system call in occupyProcessor. After 10 ms, the runtime would retake the
// processor.
const occupySyscallTime = 8 * time.Millisecond

// occupyProcessor is like sleep, but keeps one of the runtime's processors in system calls. This saves CPU time under a
// light write load. After all processors have been idle, the runtime's monitor thread (sysmon) polls every 20 us for a
// while, whereas with one in a system call it keeps polling every 10 ms. If there is work and no other processor is
// free, the monitor retakes the occupied one.
func occupyProcessor(ctx context.Context, d time.Duration) {
	end := time.Now().Add(d)
	for ctx.Err() == nil && time.Now().Before(end) {
		wait := unix.NsecToTimeval(int64(occupySyscallTime))
		// With no file descriptors, select just sleeps. It is harmless if a signal interrupts it.
		_, _ = unix.Select(0, nil, nil, nil, &wait)
		runtime.Gosched() // lets the monitor see that the processor has made progress
	}
}
