package cli

import (
	"os"
	"os/exec"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	launchdPID  = 1 // adopts and reaps all orphans
	zombieState = 5 // SZOMB in sys/proc.h
)

// ProcessTree is a subprocess and the descendants that stay in the process group of kvctl. macOS has no child
// subreapers, so an orphan is recognized by its group and its start time.
type ProcessTree struct {
	cmd     *exec.Cmd
	started time.Time
}

// NewProcessTree returns the ProcessTree for cmd.
func NewProcessTree(cmd *exec.Cmd, _ bool) *ProcessTree { return &ProcessTree{cmd: cmd} }

// start starts the subprocess.
func (f *ProcessTree) start() (untrack func(), err error) {
	f.started = time.Now().Truncate(time.Microsecond) // the precision of a process's start time
	return func() {}, f.cmd.Start()
}

// running returns the processes of the tree.
func (f *ProcessTree) running() (pids []int) {
	// The subprocess counts even if it has left the group.
	if f.cmd.Process.Signal(syscall.Signal(0)) == nil {
		pids = append(pids, f.cmd.Process.Pid)
	}

	// The group also contains kvctl, its pipeline, and perhaps the script that has started it.
	group, _ := unix.SysctlKinfoProcSlice("kern.proc.pgrp", syscall.Getpgrp())
	children := make(map[int][]int)
	for i := range group {
		p := &group[i]
		pid, parent := int(p.Proc.P_pid), int(p.Eproc.Ppid)
		isOlder := time.Unix(p.Proc.P_starttime.Unix()).Before(f.started)
		if !isOlder && p.Proc.P_stat != zombieState && pid != os.Getpid() {
			children[parent] = append(children[parent], pid)
		}
	}

	pids = slices.Concat(pids, children[launchdPID])
	for i := 0; i < len(pids); i++ { // pids grows in the loop
		pids = append(pids, children[pids[i]]...)
	}
	return pids
}

// signal sends a signal to all processes of the tree.
func (f *ProcessTree) signal(s syscall.Signal) {
	for _, pid := range f.running() {
		_ = syscall.Kill(pid, s) // it may have exited
	}
}

// signalOtherGroups does nothing, because other process groups are not tracked.
func (*ProcessTree) signalOtherGroups(syscall.Signal) {}

// interruptBackground sends SIGINT to the subprocess if Ctrl-C misses it, because it has left the group as timeout(1) does.
func (f *ProcessTree) interruptBackground() {
	if group, err := syscall.Getpgid(f.cmd.Process.Pid); err == nil && group != syscall.Getpgrp() {
		_ = f.cmd.Process.Signal(os.Interrupt) // it may have exited
	}
}

func ownSession() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }

// signalSession signals the process group of a session's leader, and reports whether it has any process.
func signalSession(leader *os.Process, s syscall.Signal) bool {
	return syscall.Kill(-leader.Pid, s) == nil
}
