//go:build linux || darwin

package cli

import (
	"context"
	"errors"
	"io"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// suspendTimeout is how long a process that has received Ctrl-Z has to suspend itself. An editor first restores the terminal.
	suspendTimeout = time.Second
	// resumeDelay lets kvctl notice that a lock or job has expired during a suspension, before its processes continue.
	resumeDelay = 100 * time.Millisecond
)

// superviseTrees takes over the orphans and the job control signals. run handles them until ctx is done.
func superviseTrees(ctx context.Context, stderr io.Writer) (run func()) {
	exits := make(chan os.Signal, 1)
	stops := make(chan os.Signal, 1)
	brokenPipes := make(chan os.Signal, 1)
	signal.Notify(exits, syscall.SIGCHLD)
	signal.Notify(brokenPipes, syscall.SIGPIPE) // otherwise a write to a closed stderr kills kvctl, but not its trees
	self, _ := readProcess(os.Getpid())
	if canBeResumed(self) {
		for _, s := range []syscall.Signal{syscall.SIGTSTP, syscall.SIGTTIN, syscall.SIGTTOU} {
			if !self.ignores(s) {
				signal.Notify(stops, s)
			}
		}
	}
	adoptOrphans(true)

	return func() {
		defer adoptOrphans(false)
		defer signal.Stop(exits)
		defer signal.Stop(stops)
		defer signal.Stop(brokenPipes)
		for {
			select {
			case <-exits:
				trees.mu.Lock()
				reapOrphans()
				trees.mu.Unlock()
			case <-stops:
				suspended := suspend(stderr)
				select {
				case <-stops: // a duplicate from before the suspension
				default:
				}
				_ = notify.Pause(ctx, resumeDelay)
				resume(suspended)
			case <-ctx.Done():
				return
			}
		}
	}
}

// canBeResumed reports whether a shell with job control may have started kvctl. Otherwise, as under "ssh -t" or as a container's
// init, the kernel discards Ctrl-Z.
func canBeResumed(self process) bool { return self.group != self.session && self.pid != 1 }

// suspend stops the processes of all trees and then kvctl, which renews nothing while it is stopped. It returns those processes
// once kvctl continues.
func suspend(stderr io.Writer) (suspended []process) {
	continues := make(chan os.Signal, 1)
	signal.Notify(continues, syscall.SIGCONT)
	defer signal.Stop(continues)

	trees.mu.Lock()
	defer trees.mu.Unlock()
	members := func() (all []process) {
		for _, t := range trees.all {
			all = append(all, t.membersLocked()...)
		}
		return all
	}

	// The terminal has signaled kvctl's own group.
	ownGroup := syscall.Getpgrp()
	isSuspending := func(p process) bool { return p.group == ownGroup && !p.halted }
	pollUntil(suspendTimeout, func() bool { return len(continues) > 0 || !slices.ContainsFunc(members(), isSuspending) })

	// Repeat, because a process may fork until it is stopped. One that cannot be stopped may do so forever.
	var denied []process
	for foundMore := true; foundMore; {
		foundMore = false
		for _, p := range members() {
			if slices.ContainsFunc(suspended, p.is) {
				continue
			}
			suspended = append(suspended, p)
			err := syscall.Kill(p.pid, syscall.SIGSTOP)
			if errors.Is(err, syscall.EPERM) && !p.halted {
				denied = append(denied, p)
			}
			foundMore = foundMore || (err == nil && len(denied) == 0)
		}
	}

	if len(continues) == 0 {
		reportUnstopped(stderr, denied, "operation not permitted", errors.New("kvctl is being suspended, and will renew nothing"))
		_ = syscall.Kill(os.Getpid(), syscall.SIGSTOP)
		<-continues
	}
	return suspended
}

// resume continues children before their parents, which would otherwise find them stopped.
func resume(suspended []process) {
	for _, p := range slices.Backward(suspended) {
		_ = syscall.Kill(p.pid, syscall.SIGCONT) // it may have exited
	}
}

func (p process) ignores(s syscall.Signal) bool { return p.ignoredSignals&(1<<(s-1)) != 0 }
