package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// The ways to enforce a CPU budget.
const (
	limitByCgroup  = "cgroup"
	limitBySignals = "signals"
)

const (
	// budgetPeriod is the period in which a node gets its budget. With the usual 100 ms, a node would be paused for so
	// long during a log write that kvd takes its disk for slow, and moves its leaderships.
	budgetPeriod = 25 * time.Millisecond
	// budgetPoll is how often pauseOverBudget reads the CPU time of the nodes.
	budgetPoll = 2 * time.Millisecond
	// cpuCgroupMount is the hierarchy of the CPU controller of cgroup v1. With cgroup v2, a group that contains
	// processes, as ours does, cannot in general pass controllers on to its children.
	cpuCgroupMount = "/sys/fs/cgroup/cpu"
)

// chooseLimiter returns limitByCgroup if this process may create a child of its own cgroup, and else limitBySignals.
func chooseLimiter() string {
	dir, err := createCgroup("probe", 1)
	if err != nil || os.Remove(dir) != nil {
		return limitBySignals
	}
	return limitByCgroup
}

// limitCPU holds each of the running nodes to a share of a core. The returned function kills the nodes and releases
// what the limiter has created. If limitCPU fails, it has done so itself.
func limitCPU(ctx context.Context, limiter string, ns nodes, share float64) (kill func() error, err error) {
	if limiter == limitByCgroup {
		return limitWithCgroups(ns, share)
	}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() { done <- pauseOverBudget(ctx, ns, share) }()
	return func() error {
		cancel()
		return errors.Join(<-done, ns.kill())
	}, nil
}

func limitWithCgroups(ns nodes, share float64) (kill func() error, err error) {
	var dirs []string
	kill = func() error {
		err := ns.kill()
		for _, dir := range dirs {
			err = errors.Join(err, os.Remove(dir))
		}
		return err
	}

	for _, n := range ns {
		dir, err := createCgroup(n.name, share)
		if err != nil {
			return nil, errors.Join(err, kill())
		}
		dirs = append(dirs, dir)
		if err := writeNumber(dir, "cgroup.procs", n.pid.Load()); err != nil {
			return nil, errors.Join(err, kill())
		}
	}
	return kill, nil
}

// createCgroup creates a child of the cgroup of this process, with a quota. The limits of the parent still apply.
func createCgroup(name string, share float64) (dir string, err error) {
	memberships, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	parent, ok := cpuCgroup(string(memberships))
	if !ok {
		return "", errors.New("the host has no CPU controller of cgroup v1: use --limiter signals")
	}
	dir = filepath.Join(cpuCgroupMount, parent, fmt.Sprintf("kvd-bench-%d-%s", os.Getpid(), name))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return "", fmt.Errorf("%w: use --limiter signals", err)
	}
	period := budgetPeriod.Microseconds()
	err = errors.Join(writeNumber(dir, "cpu.cfs_period_us", period), writeNumber(dir, "cpu.cfs_quota_us", int64(share*float64(period))))
	if err != nil {
		return "", errors.Join(err, os.Remove(dir))
	}
	return dir, nil
}

// cpuCgroup returns the path in the hierarchy of the CPU controller, from the content of /proc/PID/cgroup.
func cpuCgroup(memberships string) (path string, ok bool) {
	for line := range strings.Lines(memberships) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(fields) == 3 && slices.Contains(strings.Split(fields[1], ","), "cpu") {
			return fields[2], true
		}
	}
	return "", false
}

// writeNumber writes to a control file of a cgroup. It does not create the file.
func writeNumber(dir, name string, n int64) error {
	f, err := os.OpenFile(filepath.Join(dir, name), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteString(strconv.FormatInt(n, 10))
	return errors.Join(err, f.Close())
}

// cpuAccount is a token bucket of CPU time.
type cpuAccount struct {
	share  float64
	credit time.Duration
	paused bool
}

// charge accounts for the CPU time that a node has used during elapsed, and updates paused. A paused node waits for
// the budget of a whole period, because each pause costs it CPU time, too. It can save the budget of two periods, so
// that a late poll takes nothing from it.
func (a *cpuAccount) charge(elapsed, used time.Duration) {
	quota := time.Duration(a.share * float64(budgetPeriod))
	a.credit = min(a.credit+time.Duration(a.share*float64(elapsed))-used, 2*quota)
	if a.paused {
		a.paused = a.credit < quota
	} else {
		a.paused = a.credit < 0
	}
}

// pauseOverBudget pauses each node with SIGSTOP while it has used more than its share of a core, until ctx is done.
func pauseOverBudget(ctx context.Context, ns nodes, share float64) error {
	accounts := slices.Repeat([]cpuAccount{{share: share}}, len(ns))
	last, err := ns.readCPU()
	if err != nil {
		return err
	}

	for pause(ctx, budgetPoll) == nil {
		now, err := ns.readCPU()
		if err != nil {
			return err
		}

		for i, n := range ns {
			wasPaused := accounts[i].paused
			accounts[i].charge(now.takenAt.Sub(last.takenAt), now.nodes[i]-last.nodes[i])
			switch {
			case accounts[i].paused == wasPaused:
			case wasPaused:
				err = n.resume()
			default:
				err = n.suspend()
			}
			if err != nil {
				return err
			}
		}
		last = now
	}
	return nil
}

// cpuReading has the CPU time that each node and this process have used up to a point in time.
type cpuReading struct {
	takenAt time.Time
	nodes   []time.Duration
	self    time.Duration
}

func (ns nodes) readCPU() (cpuReading, error) {
	r := cpuReading{takenAt: time.Now(), self: selfCPU()}
	for _, n := range ns {
		used, err := processCPU(int(n.pid.Load()))
		if err != nil {
			return r, fmt.Errorf("%s: %w", n.name, err)
		}
		r.nodes = append(r.nodes, used)
	}
	return r, nil
}

// coresSince returns the share of a core that the busiest node, the mean node and this process have used.
func (r cpuReading) coresSince(earlier cpuReading) (busiest, mean, self float64) {
	elapsed := r.takenAt.Sub(earlier.takenAt).Seconds()
	for i := range r.nodes {
		used := (r.nodes[i] - earlier.nodes[i]).Seconds() / elapsed
		busiest = max(busiest, used)
		mean += used / float64(len(r.nodes))
	}
	return busiest, mean, (r.self - earlier.self).Seconds() / elapsed
}
