//go:build !linux && !darwin

package cli

import (
	"os"
	"os/exec"
	"syscall"
)

// ProcessTree is a subprocess. On this platform, its descendants are not tracked.
type ProcessTree struct{ cmd *exec.Cmd }

// NewProcessTree returns the ProcessTree for cmd.
func NewProcessTree(cmd *exec.Cmd, _ bool) *ProcessTree { return &ProcessTree{cmd} }

// start starts the subprocess.
func (f *ProcessTree) start() (untrack func(), err error) { return func() {}, f.cmd.Start() }

// running returns the subprocess, unless it has exited.
func (f *ProcessTree) running() []int {
	if f.cmd.Process.Signal(syscall.Signal(0)) != nil {
		return nil
	}
	return []int{f.cmd.Process.Pid}
}

// signal sends a signal to the subprocess.
func (f *ProcessTree) signal(s syscall.Signal) {
	_ = f.cmd.Process.Signal(s) // it may have exited
}

// signalOtherGroups does nothing, because other processes are not tracked.
func (*ProcessTree) signalOtherGroups(syscall.Signal) {}

// interruptBackground does nothing, because process groups are not tracked.
func (*ProcessTree) interruptBackground() {}

func ownSession() *syscall.SysProcAttr { return nil }

// signalSession signals a subprocess, and reports whether it is running.
func signalSession(leader *os.Process, s syscall.Signal) bool { return leader.Signal(s) == nil }
