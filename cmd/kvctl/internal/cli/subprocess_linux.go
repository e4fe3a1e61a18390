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

// ProcessTree is a program with the processes that it has started.
type ProcessTree struct {
	cmd *exec.Cmd
	// pids has the program and its descendants, if it has no process group of its own.
	pids []int
}

// NewProcessTree prepares a program that the system kills when the thread that starts it ends. With its own process group, a
// signal reaches all its processes. On a terminal it cannot have one, because only the foreground process group may read
// from the terminal.
func NewProcessTree(cmd *exec.Cmd, ownGroup bool) *ProcessTree {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: ownGroup}
	return &ProcessTree{cmd: cmd}
}

// signal sends a signal to all processes, and reports whether there are any left.
func (f *ProcessTree) signal(s syscall.Signal) (alive bool) {
	if f.cmd.SysProcAttr.Setpgid {
		return syscall.Kill(-f.cmd.Process.Pid, s) == nil
	}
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
	f.pids = slices.DeleteFunc(f.pids, func(pid int) bool { return syscall.Kill(pid, s) != nil })
	return len(f.pids) > 0
}

// childrenOf returns the processes that a process has started.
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
