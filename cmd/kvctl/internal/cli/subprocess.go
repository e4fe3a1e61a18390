package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// ExitCheckInterval is the polling interval while waiting for a process tree to exit.
	ExitCheckInterval = 10 * time.Millisecond
	// pipeCloseDelay is how long kvctl keeps reading an exited subprocess's output if a background process still holds the
	// pipe open.
	pipeCloseDelay = 100 * time.Millisecond
)

// SplitCommand splits args into kvctl's own arguments and the command after "--". It fails if the command cannot be
// executed, so that the user sees the mistake immediately, not only when a lock is granted or a change arrives.
func SplitCommand(cmd *cobra.Command, args []string) (kvctlArgs, command []string, err error) {
	dash := cmd.ArgsLenAtDash()
	switch {
	case dash < 0:
		return args, nil, nil
	case dash == len(args):
		return nil, nil, Usagef("missing command after --")
	}
	if _, err := exec.LookPath(args[dash]); err != nil {
		return nil, nil, &startError{err}
	}
	return args[:dash], args[dash:], nil
}

// maxVariableBytes limits the values that kvctl adds to a subprocess's environment. Linux allows 128 KiB per variable and
// 2 MiB in total.
const maxVariableBytes = 64 << 10

// AppendVariable adds a variable to an environment, unless it is too long or has a zero byte.
func AppendVariable(env []string, name, value string) []string {
	if len(value) > maxVariableBytes || strings.Contains(value, "\x00") {
		return env
	}
	return append(env, name+"="+value)
}

// startError reports that a subprocess could not be started.
type startError struct{ err error }

func (e *startError) Error() string { return e.err.Error() }
func (e *startError) Unwrap() error { return e.err }

// statusError carries a subprocess's exit status, which becomes kvctl's own. kvctl prints no message for it.
type statusError struct{ status int }

func (e *statusError) Error() string { return fmt.Sprintf("exit status %d", e.status) }

// RunWhile runs a subprocess, unless ctx is done, and forwards signals to it. When holding is done, the subprocess
// receives SIGTERM, and SIGKILL after grace.
func RunWhile(ctx, holding context.Context, cmd *exec.Cmd, grace time.Duration) error {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, WithoutIgnoredSignals(os.Interrupt, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT)...)
	defer signal.Stop(signals)
	if ctx.Err() != nil {
		return ctx.Err()
	}

	// On a terminal, Ctrl-C also signals the subprocess directly.
	terminal := hasTerminal()
	cmd.WaitDelay = pipeCloseDelay
	tree := NewProcessTree(cmd, !terminal /* ownGroup */)
	runtime.LockOSThread() // Pdeathsig kills the subprocess when the thread that started it exits
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return &startError{err}
	}

	exited := make(chan error, 1)
	go func() { exited <- waitForExit(cmd) }()
	for {
		select {
		case err := <-exited:
			return toStatusError(err)
		case s := <-signals:
			if s != os.Interrupt || !terminal {
				tree.signal(s.(syscall.Signal))
			}
		case <-holding.Done():
			tree.terminate(grace)
			return toStatusError(<-exited)
		}
	}
}

// waitForExit waits for the subprocess, but not for background processes that hold its pipes open.
func waitForExit(cmd *exec.Cmd) error {
	if err := cmd.Wait(); !errors.Is(err, exec.ErrWaitDelay) {
		return err
	}
	return nil
}

// WithoutIgnoredSignals filters out the signals that were ignored when kvctl started, for example by nohup.
func WithoutIgnoredSignals(signals ...os.Signal) []os.Signal {
	return slices.DeleteFunc(signals, signal.Ignored)
}

// DelayCancellation returns a context that follows ctx, but delays cancellation by a signal for a grace period. The
// subprocess receives the signal too, and can use that time to clean up.
func DelayCancellation(ctx context.Context, grace time.Duration) (context.Context, context.CancelFunc) {
	delayed, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			_ = notify.Pause(delayed, grace)
		}
		cancel()
	})
	return delayed, func() {
		stop()
		cancel()
	}
}

// terminate sends SIGTERM to the process tree, and SIGKILL if it is still running after grace.
func (f *ProcessTree) terminate(grace time.Duration) {
	f.signal(syscall.SIGTERM)
	deadline := time.Now().Add(grace)
	for time.Now().Before(deadline) {
		// Signal 0 only checks whether the processes exist.
		if alive := f.signal(0); !alive {
			return
		}
		time.Sleep(ExitCheckInterval)
	}
	f.signal(syscall.SIGKILL)
}

// hasTerminal reports whether this process has a controlling terminal.
func hasTerminal() bool {
	tty, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
	if err != nil {
		return false
	}
	_ = tty.Close() // nothing was written
	return true
}

// signalStatusOffset follows the shell convention that a process killed by signal N exits with status 128+N.
const signalStatusOffset = 128

// toStatusError converts an *exec.ExitError to a *statusError, and returns other errors unchanged.
func toStatusError(err error) error {
	var exit *exec.ExitError
	if !errors.As(err, &exit) {
		return err
	}
	status := exit.ExitCode()
	if ws, ok := exit.Sys().(syscall.WaitStatus); ok && ws.Signaled() {
		status = signalStatusOffset + int(ws.Signal())
	}
	return &statusError{status}
}
