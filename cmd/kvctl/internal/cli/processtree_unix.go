//go:build linux || darwin

package cli

import (
	"errors"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
)

// trees has the subprocesses that are running. It is global, as are the children and signals of a process.
var trees struct {
	// mu is also held while a subprocess starts, so that it is neither reaped as an orphan nor missed by a suspension.
	mu  sync.Mutex
	all []*processTree
}

// processTree is a subprocess and its descendants. An orphan is recognized by its session and its start time. One that has
// a session of its own is a daemon, and no longer belongs to the tree.
type processTree struct {
	first          process // the subprocess, when it started
	placement      placement
	group, session int // in which the subprocess has started

	exited  chan struct{} // closed when the subprocess has exited
	exitErr error

	marked            []process // the processes that end has signaled; guarded by trees.mu
	interruptedGroups []int     // the process groups that interruptBackground has last reached
}

// startTree starts a subprocess. The caller must call forget.
func startTree(cmd *exec.Cmd, where placement) (*processTree, error) {
	self, _ := readProcess(os.Getpid())
	cmd.SysProcAttr = where.attributes()

	trees.mu.Lock()
	defer trees.mu.Unlock()
	if err := cmd.Start(); err != nil {
		return nil, err
	}

	pid := cmd.Process.Pid
	t := &processTree{placement: where, group: self.group, session: self.session, exited: make(chan struct{})}
	t.first, _ = readProcess(pid) // without a start time, older children count as orphans too
	t.first.pid = pid
	if where != inKvctlGroup {
		t.group = pid
	}
	if where == inOwnSession {
		t.session = pid
	}
	trees.all = append(trees.all, t)

	go func() {
		t.exitErr = toStatusError(cmd.Wait())
		close(t.exited)
	}()
	return t, nil
}

// forget leaves the remaining processes alone from now on, except that they are reaped.
func (t *processTree) forget() {
	trees.mu.Lock()
	defer trees.mu.Unlock()
	trees.all = slices.DeleteFunc(trees.all, func(other *processTree) bool { return other == t })
}

// isSubprocess reports whether a process is the first of a tree. The caller must hold trees.mu.
func isSubprocess(pid int) bool {
	return slices.ContainsFunc(trees.all, func(t *processTree) bool { return t.first.pid == pid })
}

// running returns the subprocess and its orphans. Every other process of the tree descends from one of them.
func (t *processTree) running() []process {
	trees.mu.Lock()
	defer trees.mu.Unlock()
	return t.rootsLocked()
}

func (t *processTree) rootsLocked() (roots []process) {
	// In this order: once the subprocess has exited, its children are among the orphans.
	select {
	case <-t.exited:
	default:
		p, ok := readProcess(t.first.pid)
		if !ok {
			p = t.first
			p.halted = true
		}
		roots = append(roots, p)
	}

	for _, p := range t.orphans() {
		// Older ones come from an earlier subprocess, or from a shell that has replaced itself with kvctl.
		isOwn := p.session == t.session && !p.startedBefore(t.first)
		if isOwn || t.isMarked(p) {
			roots = append(roots, p)
		}
	}
	return roots
}

func (t *processTree) isMarked(p process) bool { return slices.ContainsFunc(t.marked, p.is) }

// members returns every process of the tree, parents first.
func (t *processTree) members() []process {
	trees.mu.Lock()
	defer trees.mu.Unlock()
	return t.membersLocked()
}

func (t *processTree) membersLocked() []process {
	members := t.rootsLocked()
	for i := 0; i < len(members); i++ { // members grows in the loop
		members = append(members, readProcesses(childrenOf(members[i].pid))...)
	}
	return members
}

// forward sends a signal to the tree's own process group, whose processes pass it on to other groups as they see fit.
// Without such a group, it signals every process.
func (t *processTree) forward(s syscall.Signal) {
	if t.placement != inKvctlGroup {
		_ = syscall.Kill(-t.group, s) // it may be empty
		return
	}
	for _, p := range t.members() {
		_ = syscall.Kill(p.pid, s) // it may have exited
	}
}

// interruptBackground sends SIGINT to the processes on kvctl's terminal that Ctrl-C misses, because they are outside the
// foreground process group, like those under timeout(1).
func (t *processTree) interruptBackground() {
	self, _ := readProcess(os.Getpid())
	t.interruptedGroups = nil
	for _, p := range t.members() {
		if p.session == self.session && p.group != self.foregroundGroup {
			t.interruptedGroups = append(t.interruptedGroups, p.group)
			_ = syscall.Kill(p.pid, syscall.SIGINT) // it may have exited
		}
	}
}

// signalOtherGroups signals the orphans that have left the subprocess's process group, as timeout(1) does. A signal to that
// group has missed them, and their parents can no longer pass it on.
func (t *processTree) signalOtherGroups(s syscall.Signal) {
	for _, p := range t.running() {
		alreadySent := s == syscall.SIGINT && slices.Contains(t.interruptedGroups, p.group)
		if p.group != t.group && !alreadySent {
			_ = syscall.Kill(p.pid, s) // it may have exited
		}
	}
}

// end sends SIGTERM or SIGKILL to every process, and returns those that kvctl may not signal. The processes stay in the tree
// even if they have a session of their own and now lose their parent.
func (t *processTree) end(s syscall.Signal) (denied []process) {
	trees.mu.Lock()
	defer trees.mu.Unlock()
	t.marked = t.membersLocked()

	ownGroup := syscall.Getpgrp()
	var targets []int
	for _, p := range t.marked {
		if errors.Is(syscall.Kill(p.pid, 0 /* only a check */), syscall.EPERM) {
			denied = append(denied, p)
		}

		// A signal to a group also reaches a child that was forked after the listing. For kill(2), -1 means all processes.
		target := p.pid
		if p.group != ownGroup && p.group > 1 {
			target = -p.group
		}
		if !slices.Contains(targets, target) {
			targets = append(targets, target)
		}
	}

	// A suspended process has to continue to act on SIGTERM.
	for _, s := range []syscall.Signal{s, syscall.SIGCONT} {
		for _, target := range targets {
			_ = syscall.Kill(target, s) // it may have exited
		}
	}
	return denied
}

// readProcesses omits the processes that have exited.
func readProcesses(pids []int) (processes []process) {
	for _, pid := range pids {
		if p, ok := readProcess(pid); ok {
			processes = append(processes, p)
		}
	}
	return processes
}
