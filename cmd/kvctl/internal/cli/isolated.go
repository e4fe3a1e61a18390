package cli

import (
	"context"
	"os/exec"
	"runtime"
	"syscall"
	"time"
)

// RunIsolated runs a subprocess in a session of its own, where it has no terminal and gets none of kvctl's signals. When ctx is done, it
// and its descendants receive SIGTERM, and SIGKILL after grace. Unlike RunWhile, it may be called concurrently.
func RunIsolated(ctx context.Context, cmd *exec.Cmd, grace time.Duration) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	cmd.Stdout = Underlying(cmd.Stdout)
	cmd.WaitDelay = pipeCloseDelay
	cmd.SysProcAttr = ownSession()
	runtime.LockOSThread() // Pdeathsig kills the subprocess when the thread that started it exits
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return &startError{err}
	}

	exited := make(chan error, 1)
	go func() { exited <- waitForExit(cmd) }()
	select {
	case err := <-exited:
		return toStatusError(err)
	case <-ctx.Done():
	}

	signalSession(cmd.Process, syscall.SIGTERM)
	deadline := time.Now().Add(grace)
	for time.Now().Before(deadline) && signalSession(cmd.Process, 0 /* only a check */) {
		time.Sleep(ExitCheckInterval)
	}
	signalSession(cmd.Process, syscall.SIGKILL)
	return toStatusError(<-exited)
}
