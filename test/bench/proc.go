package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// clockTicks is the number of time units per second in /proc/PID/stat. On Linux it is 100 on all architectures that Go
// supports.
const clockTicks = 100

// usage has the resources that processes have used.
type usage struct {
	CPU     time.Duration // user and system
	Anon    int64         // resident bytes that belong to no file: heap and stacks
	Written int64         // bytes written to the block layer
	Faults  int64         // major page faults: reads of mapped memory that waited for the disk
}

func (u usage) add(o usage) usage {
	return usage{CPU: u.CPU + o.CPU, Anon: u.Anon + o.Anon, Written: u.Written + o.Written, Faults: u.Faults + o.Faults}
}

// Indexes into the result of statFields.
const ppid, majflt, utime, stime, cutime, cstime = 1, 9, 11, 12, 13, 14

// statFields splits /proc/PID/stat after the command's name, which may contain spaces.
func statFields(stat []byte) []string {
	return strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
}

// cpuWithChildren returns the CPU time of the nodes and of their child processes, including those that have exited.
func (ns nodes) cpuWithChildren() (time.Duration, error) {
	processes, err := os.ReadDir("/proc")
	if err != nil {
		return 0, err
	}
	isNode := func(pid string) bool {
		return slices.ContainsFunc(ns, func(n *node) bool { return n.pid.Load() == atoi(pid) })
	}

	var ticks int64
	for _, process := range processes {
		stat, _ := os.ReadFile(filepath.Join("/proc", process.Name(), "stat")) // it may be no process, or have exited
		fields := statFields(stat)
		if len(fields) > cstime && (isNode(process.Name()) || isNode(fields[ppid])) {
			ticks += atoi(fields[utime]) + atoi(fields[stime]) + atoi(fields[cutime]) + atoi(fields[cstime])
		}
	}
	return time.Duration(ticks) * time.Second / clockTicks, nil
}

// processUsage reads the usage of a process from /proc.
func processUsage(pid int) (usage, error) {
	var u usage
	dir := "/proc/" + strconv.Itoa(pid)
	stat, err := os.ReadFile(dir + "/stat")
	if err != nil {
		return u, err
	}

	fields := statFields(stat)
	if len(fields) <= stime {
		return u, fmt.Errorf("%s/stat: %d fields", dir, len(fields))
	}
	ticks := atoi(fields[utime]) + atoi(fields[stime])
	u.CPU = time.Duration(ticks) * time.Second / clockTicks
	u.Faults = atoi(fields[majflt])

	anon, err := procField(dir+"/status", "RssAnon:")
	if err != nil {
		return u, err
	}
	u.Anon = anon << 10 // the file has the size in KiB
	u.Written, err = procField(dir+"/io", "write_bytes:")
	return u, err
}

// procField returns the number that follows name in a file of /proc.
func procField(file, name string) (int64, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(content)) {
		if rest, ok := strings.CutPrefix(line, name); ok {
			if fields := strings.Fields(rest); len(fields) > 0 {
				return atoi(fields[0]), nil
			}
		}
	}
	return 0, fmt.Errorf("%s: no %s", file, name)
}

func atoi(s string) int64 {
	n, _ := strconv.ParseInt(s, 10, 64) // the kernel prints valid numbers
	return n
}

// selfCPU returns the CPU time of this process, which generates the load.
func selfCPU() time.Duration {
	var r syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &r); err != nil {
		return 0
	}
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// processCPU returns the CPU time of a process with nanosecond resolution. processUsage has a resolution of 10 ms.
func processCPU(pid int) (time.Duration, error) {
	// This is the clock that clock_getcpuclockid(3) returns on Linux.
	const schedulerClock = 2
	var t unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|schedulerClock), &t); err != nil {
		return 0, fmt.Errorf("CPU time of process %d: %w", pid, err)
	}
	return time.Duration(t.Nano()), nil
}

// diskUse returns the disk space allocated to the files below dir.
func diskUse(dir string) (int64, error) {
	var total int64
	err := filepath.WalkDir(dir, func(_ string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return ignoreGone(err)
		}
		info, err := d.Info()
		if err != nil {
			return ignoreGone(err)
		}
		if st, ok := info.Sys().(*syscall.Stat_t); ok {
			const blockSize = 512 // st_blocks always counts blocks of this size
			total += st.Blocks * blockSize
		}
		return nil
	})
	return total, err
}

// ignoreGone drops the error for a missing file: servers delete files during the walk.
func ignoreGone(err error) error {
	if os.IsNotExist(err) {
		return nil
	}
	return err
}
