//go:build !linux && !darwin

package cli

import (
	"context"
	"io"
	"os/exec"
	"syscall"
)

// processTree is a subprocess. On this platform, its descendants are not tracked.
type processTree struct {
	cmd     *exec.Cmd
	exited  chan struct{} // closed when the subprocess has exited
	exitErr error
}

func (placement) attributes() *syscall.SysProcAttr { return nil }

func startTree(cmd *exec.Cmd, _ placement) (*processTree, error) {
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	t := &processTree{cmd: cmd, exited: make(chan struct{})}
	go func() {
		t.exitErr = toStatusError(cmd.Wait())
		close(t.exited)
	}()
	return t, nil
}

func (*processTree) forget() {}

// running returns the subprocess, unless it has exited.
func (t *processTree) running() []process {
	select {
	case <-t.exited:
		return nil
	default:
		return []process{{pid: t.cmd.Process.Pid, name: t.cmd.Args[0]}}
	}
}

func (t *processTree) forward(s syscall.Signal) {
	_ = t.cmd.Process.Signal(s) // it may have exited
}

// end kills the subprocess if the platform lacks the signal.
func (t *processTree) end(s syscall.Signal) (denied []process) {
	if t.cmd.Process.Signal(s) != nil {
		_ = t.cmd.Process.Kill() // it may have exited
	}
	return nil
}

// signalOtherGroups does nothing, because other processes are not tracked.
func (*processTree) signalOtherGroups(syscall.Signal) {}

// interruptBackground does nothing, because process groups are not tracked.
func (*processTree) interruptBackground() {}

// superviseTrees has nothing to do without job control and adopted orphans.
func superviseTrees(context.Context, io.Writer) (run func()) { return func() {} }
