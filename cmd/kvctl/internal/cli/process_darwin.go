package cli

import (
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	launchdPID = 1 // adopts and reaps all orphans

	// These states are SSTOP and SZOMB in sys/proc.h.
	stoppedState = 4
	zombieState  = 5
)

func (p placement) attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setsid: p == inOwnSession}
}

// adoptOrphans does nothing, because macOS has no child subreapers.
func adoptOrphans(bool) {}

// reapOrphans does nothing, because launchd reaps them.
func reapOrphans() []int { return nil }

// orphans returns the processes without their original parent that may belong to the tree. Other programs leave orphans in
// kvctl's session too, so there only the groups of kvctl and the subprocess count.
func (t *processTree) orphans() []process {
	return slices.DeleteFunc(readProcesses(childrenOf(launchdPID)), func(p process) bool {
		inKnownGroup := p.group == t.group || p.group == t.first.pid
		return t.placement != inOwnSession && !inKnownGroup && !t.isMarked(p)
	})
}

// readProcess returns false if the process has exited.
func readProcess(pid int) (p process, ok bool) {
	info, err := unix.SysctlKinfoProc("kern.proc.pid", pid)
	session, sessionErr := unix.Getsid(pid)
	if err != nil || sessionErr != nil {
		return process{}, false
	}
	return process{
		pid:             pid,
		name:            unix.ByteSliceToString(info.Proc.P_comm[:]),
		parent:          int(info.Eproc.Ppid),
		group:           int(info.Eproc.Pgid),
		session:         session,
		foregroundGroup: int(info.Eproc.Tpgid),
		started:         info.Proc.P_starttime.Nano(),
		ignoredSignals:  uint64(info.Proc.P_sigignore),
		halted:          info.Proc.P_stat == stoppedState || info.Proc.P_stat == zombieState,
	}, true
}

// childrenOf returns the PIDs of a process's direct children.
func childrenOf(pid int) (children []int) {
	all, _ := unix.SysctlKinfoProcSlice("kern.proc.all")
	for i := range all {
		if p := &all[i]; int(p.Eproc.Ppid) == pid && p.Proc.P_stat != zombieState {
			children = append(children, int(p.Proc.P_pid))
		}
	}
	return children
}
