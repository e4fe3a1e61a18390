package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// ProcessTree is a subprocess and its descendants.
type ProcessTree struct {
	cmd *exec.Cmd
	// pids tracks the tree's processes if it has no process group of its own.
	pids []int
}

// NewProcessTree configures cmd to be killed when the thread that starts it exits. If ownGroup is set, cmd gets its own
// process group, so that one signal reaches all descendants. That is not possible on a terminal, which only the foreground
// process group may read.
func NewProcessTree(cmd *exec.Cmd, ownGroup bool) *ProcessTree {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: ownGroup}
	return &ProcessTree{cmd: cmd}
}

// signal sends a signal to all processes, and reports whether there are any left.
func (f *ProcessTree) signal(s syscall.Signal) (alive bool) {
	if f.cmd.SysProcAttr.Setpgid {
		return syscall.Kill(-f.cmd.Process.Pid, s) == nil
	}

	// Without a process group, find the descendants in /proc.
	if len(f.pids) == 0 {
		f.pids = []int{f.cmd.Process.Pid}
	}
	for i := 0; i < len(f.pids); i++ { // pids grows in the loop
		for _, child := range childrenOf(f.pids[i]) {
			if !slices.Contains(f.pids, child) {
				f.pids = append(f.pids, child)
			}
		}
	}

	// Signal each process, and forget those that are gone.
	f.pids = slices.DeleteFunc(f.pids, func(pid int) bool {
		err := syscall.Kill(pid, s)
		return err != nil
	})
	return len(f.pids) > 0
}

// childrenOf returns the PIDs of a process's direct children.
func childrenOf(pid int) (children []int) {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid)) // the pattern is valid
	for _, file := range files {
		data, _ := os.ReadFile(file) // fails if the process has exited
		for word := range strings.FieldsSeq(string(data)) {
			if child, err := strconv.Atoi(word); err == nil {
				children = append(children, child)
			}
		}
	}
	return children
}
