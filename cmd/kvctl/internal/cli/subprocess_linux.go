package cli

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

// ProcessTree is a subprocess and its descendants.
//
// While the subprocess runs, kvctl is a child subreaper: a descendant whose parent exits becomes a child of kvctl instead of
// init. So no descendant gets lost, and none stays a zombie in a container whose init does not reap. An orphan in a session
// of its own is a daemon, and no longer belongs to the tree.
type ProcessTree struct {
	cmd   *exec.Cmd
	first process // the subprocess, when it started

	interruptedGroups []int // the process groups that interruptBackground has last reached

	reaping sync.Mutex // held while children are listed and reaped
}

// NewProcessTree configures cmd to be killed when the thread that starts it exits. If ownGroup is set, cmd gets its own
// process group, so that one signal reaches all descendants. That is not possible on a terminal, which only the foreground
// process group may read.
func NewProcessTree(cmd *exec.Cmd, ownGroup bool) *ProcessTree {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: ownGroup}
	return &ProcessTree{cmd: cmd}
}

// start starts the subprocess, and adopts and reaps its orphans until untrack is called.
func (f *ProcessTree) start() (untrack func(), err error) {
	setSubreaper(1)
	if err := f.cmd.Start(); err != nil {
		setSubreaper(0)
		return nil, err
	}
	f.first, _ = readProcess(f.cmd.Process.Pid) // if it is hidden, older children count as orphans too

	childExits := make(chan os.Signal, 1)
	signal.Notify(childExits, syscall.SIGCHLD)
	var reaper sync.WaitGroup
	reaper.Go(func() {
		f.liveChildren()
		for range childExits {
			f.liveChildren()
		}
	})

	return func() {
		setSubreaper(0)
		signal.Stop(childExits)
		close(childExits)
		reaper.Wait()
	}, nil
}

func setSubreaper(enabled uintptr) {
	_ = unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, enabled, 0, 0, 0) // supported since Linux 3.4
}

// liveChildren reaps the children of kvctl that have exited, and returns the others. It leaves the subprocess to cmd.Wait.
func (f *ProcessTree) liveChildren() []int {
	f.reaping.Lock()
	defer f.reaping.Unlock()

	reap := func(pid int) bool {
		if pid == f.cmd.Process.Pid {
			return false
		}
		reaped, _ := syscall.Wait4(pid, nil, syscall.WNOHANG, nil)
		return reaped == pid
	}
	for {
		children := childrenOf(os.Getpid())
		// A child that has exited may have left orphans since the list was read.
		if live := slices.DeleteFunc(children, reap); len(live) == len(children) {
			return live
		}
	}
}

// running returns the subprocess and its adopted orphans. Every other process of the tree descends from one of them.
func (f *ProcessTree) running() []int {
	self, _ := readProcess(os.Getpid())
	return slices.DeleteFunc(f.liveChildren(), func(pid int) bool {
		p, ok := readProcess(pid)
		if !ok || pid == f.cmd.Process.Pid {
			return false
		}
		// Older children come from an earlier subprocess, or from a shell that has replaced itself with kvctl.
		return p.startedBefore(f.first) || p.session != self.session
	})
}

// all returns every process of the tree.
func (f *ProcessTree) all() []int {
	pids := f.running()
	for i := 0; i < len(pids); i++ { // pids grows in the loop
		pids = append(pids, childrenOf(pids[i])...)
	}
	return pids
}

// interruptBackground sends SIGINT to the processes on kvctl's terminal that Ctrl-C misses, because they are outside the
// foreground process group, like those under timeout(1).
func (f *ProcessTree) interruptBackground() {
	self, _ := readProcess(os.Getpid())
	f.interruptedGroups = nil
	for _, pid := range f.all() {
		if p, ok := readProcess(pid); ok && p.session == self.session && p.group != self.foregroundGroup {
			f.interruptedGroups = append(f.interruptedGroups, p.group)
			_ = syscall.Kill(pid, syscall.SIGINT) // it may have exited
		}
	}
}

// signal sends a signal to the tree's own process group, whose processes pass it on to other groups as they see fit.
// Without such a group, and for SIGKILL, it signals every process.
func (f *ProcessTree) signal(s syscall.Signal) {
	var targets []int
	ownGroup := f.cmd.SysProcAttr.Setpgid
	if !ownGroup || s == syscall.SIGKILL {
		targets = f.all()
	}
	if ownGroup {
		targets = append(targets, -f.cmd.Process.Pid)
	}

	for _, pid := range targets {
		_ = syscall.Kill(pid, s) // it may have exited
	}
}

// signalOtherGroups signals the orphans that have left the subprocess's process group, as timeout(1) does. A signal to that
// group has missed them, and their parents can no longer pass it on.
func (f *ProcessTree) signalOtherGroups(s syscall.Signal) {
	for _, pid := range f.running() {
		p, ok := readProcess(pid)
		alreadySent := s == syscall.SIGINT && slices.Contains(f.interruptedGroups, p.group)
		if ok && p.group != f.first.group && !alreadySent {
			_ = syscall.Kill(pid, s) // it may have exited
		}
	}
}

// process holds fields of /proc/PID/stat.
type process struct {
	pid, parent, group, session int
	foregroundGroup             int // of the controlling terminal
	startTicks                  uint64
}

func (p process) startedBefore(other process) bool {
	if p.startTicks == other.startTicks {
		return p.pid < other.pid
	}
	return p.startTicks < other.startTicks
}

// readProcess returns false if the process has exited, or if /proc hides it.
func readProcess(pid int) (p process, ok bool) {
	// These are the positions of the fields after the program name, which may contain any character. See proc_pid_stat(5).
	const parentField, groupField, sessionField, foregroundField, startField = 1, 2, 3, 5, 19
	data, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	fields := strings.Fields(string(data[bytes.LastIndexByte(data, ')')+1:]))
	if len(fields) <= startField {
		return process{}, false
	}

	p.pid = pid
	numbers := strings.Join([]string{fields[parentField], fields[groupField], fields[sessionField], fields[foregroundField], fields[startField]}, " ")
	_, err := fmt.Sscan(numbers, &p.parent, &p.group, &p.session, &p.foregroundGroup, &p.startTicks)
	return p, err == nil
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

func ownSession() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setsid: true}
}

// signalSession signals each process group in the session of a subprocess, and reports whether there is any. Some programs, such as
// timeout(1), leave their parent's group.
func signalSession(leader *os.Process, s syscall.Signal) (found bool) {
	groups := map[int]bool{leader.Pid: true}
	for _, p := range allProcesses() {
		if p.session == leader.Pid && p.pid != leader.Pid {
			groups[p.group] = true
			_, _ = syscall.Wait4(p.pid, nil, syscall.WNOHANG, nil) // as a container's init, kvctl adopts the orphans
		}
	}
	for group := range groups {
		if syscall.Kill(-group, s) == nil {
			found = true
		}
	}
	return found
}
