package cli

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// attributes also kills the subprocess when the thread that started it exits.
func (p placement) attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: p == inOwnGroup, Setsid: p == inOwnSession}
}

// adoptOrphans makes kvctl a child subreaper: a descendant whose parent exits becomes a child of kvctl instead of init. So no
// descendant gets lost, and none stays a zombie in a container whose init does not reap.
func adoptOrphans(enabled bool) {
	var flag uintptr
	if enabled {
		flag = 1
	}
	_ = unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, flag, 0, 0, 0) // supported since Linux 3.4
}

// reapOrphans reaps the children of kvctl that have exited, and returns the others. It skips the subprocesses, which belong
// to cmd.Wait. The caller must hold trees.mu.
func reapOrphans() (live []int) {
	reap := func(pid int) bool {
		reaped, _ := syscall.Wait4(pid, nil, syscall.WNOHANG, nil)
		return reaped == pid
	}
	for {
		orphans := slices.DeleteFunc(childrenOf(os.Getpid()), isSubprocess)
		// A child that has exited may have left orphans since the list was read.
		if live := slices.DeleteFunc(orphans, reap); len(live) == len(orphans) {
			return live
		}
	}
}

// orphans returns the processes without their original parent that may belong to the tree. The caller must hold trees.mu.
func (*processTree) orphans() []process { return readProcesses(reapOrphans()) }

// readProcess returns false if the process has exited.
func readProcess(pid int) (p process, ok bool) {
	// These are the positions of the fields after the program name, which may contain any character. See proc_pid_stat(5).
	const stateField, parentField, groupField, sessionField, foregroundField, startField, ignoredField = 0, 1, 2, 3, 5, 19, 30
	data, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	nameEnd := bytes.LastIndexByte(data, ')')
	fields := strings.Fields(string(data[nameEnd+1:]))
	if len(fields) <= ignoredField {
		return readHiddenProcess(pid)
	}

	p.pid = pid
	p.name = string(data[bytes.IndexByte(data, '(')+1 : nameEnd])
	p.halted = strings.ContainsAny(fields[stateField], "TtZX")
	numbers := []string{fields[parentField], fields[groupField], fields[sessionField], fields[foregroundField], fields[startField], fields[ignoredField]}
	_, err := fmt.Sscan(strings.Join(numbers, " "), &p.parent, &p.group, &p.session, &p.foregroundGroup, &p.started, &p.ignoredSignals)
	return p, err == nil
}

// readHiddenProcess returns what is known of a process that /proc does not show, as with the mount option hidepid.
func readHiddenProcess(pid int) (p process, ok bool) {
	group, groupErr := unix.Getpgid(pid)
	session, sessionErr := unix.Getsid(pid)
	return process{pid: pid, name: "?", group: group, session: session}, groupErr == nil && sessionErr == nil
}

// childrenOf returns the PIDs of a process's direct children.
func childrenOf(pid int) (children []int) {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid)) // the pattern is valid
	if len(files) == 0 {
		return scanForChildren(pid)
	}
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

// scanForChildren is childrenOf for kernels without CONFIG_PROC_CHILDREN. It reads every process of the host.
func scanForChildren(parent int) (children []int) {
	for _, p := range allProcesses() {
		if p.parent == parent {
			children = append(children, p.pid)
		}
	}
	return children
}

func allProcesses() (processes []process) {
	entries, _ := os.ReadDir("/proc")
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil {
			continue
		}
		if p, ok := readProcess(pid); ok {
			processes = append(processes, p)
		}
	}
	return processes
}
