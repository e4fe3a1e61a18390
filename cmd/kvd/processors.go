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

// The data files are mapped into memory. A goroutine that accesses a page which is not in memory occupies one of the Go
// runtime's processors (GOMAXPROCS) until the disk has read the page. With one processor per core, a few such page faults
// would block all other goroutines. So there are diskProcs processors while the process has page faults, and for
// quietPeriod after that.
//
// Otherwise there is one processor per core, plus one that may block on writes to the log. More would cost a sixth of the
// CPU time of reads from memory, because the runtime often wakes idle processors in vain.
//
// An idle process, which only exchanges heartbeats, has idleProcs. With a single one, a page fault on a stalled disk would
// block the heartbeats, and the detection of such disks.
//
// In a container with a quota of CPU time, the number is left to Go, which follows the quota. With more threads, the
// process could use up its quota early in a period. Then it would be stopped until the end of the period, including its
// heartbeats.
const (
	diskProcs = 8
	idleProcs = 2
	// The process counts as reading from the disk if it has at least minPageFaults page faults within usageInterval.
	usageInterval = 100 * time.Millisecond
	minPageFaults = 4
	quietPeriod   = 10 * time.Second
	// The process is not idle if it has used minBusyCPUTime of CPU time within usageInterval, even without new requests: it
	// may still work on an old one.
	minBusyCPUTime = usageInterval / 4
)

// processors adjusts the number of the Go runtime's processors.
type processors struct {
	normalProcs int           // their number without page faults
	readUsage   func() usage  // resource usage of the process so far
	activity    func() uint64 // a number that grows with each request
	hasQuota    func() bool   // whether the process has a quota of CPU time
	setProcs    func(n int)
	occupy      func(ctx context.Context, d time.Duration) // see the function occupy
}

// usage is the resource usage of a process.
type usage struct {
	pageFaults int64 // number of page faults that needed the disk
	cpuTime    time.Duration
}

// adjustProcessors adjusts the number of processors until stop is called, unless GOMAXPROCS is set or there is a quota.
func adjustProcessors(quota func() bool, activity func() uint64) (stop func()) {
	normalProcs := runtime.GOMAXPROCS(0) + 1
	if os.Getenv("GOMAXPROCS") != "" || quota() {
		return func() {}
	}

	set := func(n int) { runtime.GOMAXPROCS(n) }
	if normalProcs > diskProcs {
		set = func(int) {} // this many cores always provide enough processors
	}
	p := processors{normalProcs: normalProcs, readUsage: processUsage, activity: activity, hasQuota: quota, setProcs: set, occupy: occupyProcessor}
	p.setProcs(diskProcs) // starting a node reads files, and sizes pools by this number

	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		p.run(ctx)
		runtime.SetDefaultGOMAXPROCS()
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func processUsage() usage {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		return usage{}
	}
	return usage{pageFaults: u.Majflt, cpuTime: time.Duration(u.Utime.Nano() + u.Stime.Nano())}
}

// run adjusts the number of processors until ctx ends or there is a quota. It assumes that the number is diskProcs at first.
func (p processors) run(ctx context.Context) {
	procs := diskProcs
	lastPageFaults := time.Now()
	lastBusy := time.Now()
	lastQuotaCheck := time.Now()
	used, active := p.readUsage(), p.activity()

	for {
		wait := p.occupy
		if procs == idleProcs {
			wait = sleep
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

		before, activeBefore := used, active
		used, active = p.readUsage(), p.activity()
		if used.pageFaults-before.pageFaults >= minPageFaults {
			lastPageFaults = time.Now()
		}
		if active != activeBefore || used.cpuTime-before.cpuTime >= minBusyCPUTime {
			lastBusy = time.Now()
		}

		need := idleProcs
		switch {
		case time.Since(lastPageFaults) < quietPeriod:
			need = diskProcs
		case time.Since(lastBusy) < quietPeriod:
			need = p.normalProcs
		}
		if need != procs {
			procs = need
			p.setProcs(procs)
		}
	}
}

func sleep(ctx context.Context, d time.Duration) {
	_ = notify.Pause(ctx, d)
}

// occupySyscallTime is the length of a system call in occupy. After 10 ms, the runtime would take the processor away.
const occupySyscallTime = 8 * time.Millisecond

// occupyProcessor is like sleep, but keeps one of the runtime's processors in system calls. This saves CPU time in
// processes with few writes (see docs/internals/benchmarks.md): whenever all processors have been idle, the runtime's monitor thread
// checks them every 20 us for a while, but with one in a system call it stays at every 10 ms. If there is work for the
// occupied processor and no other one is free, the monitor takes it away.
func occupyProcessor(ctx context.Context, d time.Duration) {
	for end := time.Now().Add(d); ctx.Err() == nil && time.Now().Before(end); {
		wait := unix.NsecToTimeval(int64(occupySyscallTime))
		_, _ = unix.Select(0, nil, nil, nil, &wait) // a signal may interrupt it
		runtime.Gosched()                           // lets the monitor see that the processor has made progress
	}
}
