//go:build !linux

package cli

import (
	"os/exec"
	"syscall"
)

// ProcessTree is a subprocess. On this platform, its descendants are not tracked.
type ProcessTree struct{ cmd *exec.Cmd }

// NewProcessTree returns the ProcessTree for cmd.
func NewProcessTree(cmd *exec.Cmd, _ bool) *ProcessTree { return &ProcessTree{cmd} }

// signal sends a signal to the subprocess, and reports whether it is running.
func (f *ProcessTree) signal(s syscall.Signal) (alive bool) { return f.cmd.Process.Signal(s) == nil }
