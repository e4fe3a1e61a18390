package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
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
	// signalDelay is how much later than its subprocess kvctl may see a signal that was sent to both.
	signalDelay = 100 * time.Millisecond
	// waitNoticeDelay is how long kvctl waits silently for the descendants of a subprocess that has exited.
	waitNoticeDelay = time.Second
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

// RunWhile runs a subprocess, unless ctx is done, and forwards signals to it and its descendants. After a signal, it also
// waits for the descendants, because a shell exits immediately while the program that it has started may still be working.
// When holding is done, all of them receive SIGTERM, and SIGKILL after grace.
//
// The caller must not run other subprocesses meanwhile, because RunWhile reaps every child of this process.
func RunWhile(ctx, holding context.Context, cmd *exec.Cmd, grace time.Duration) error {
	cmd.Stdin = Underlying(cmd.Stdin)
	cmd.Stdout = Underlying(cmd.Stdout)

	signals := make(chan os.Signal, 1)
	signal.Notify(signals, WithoutIgnoredSignals(os.Interrupt, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT)...)
	defer signal.Stop(signals)
	if ctx.Err() != nil {
		return ctx.Err()
	}

	j := &job{terminal: hasTerminal(), signals: signals, grace: grace}
	j.tree = NewProcessTree(cmd, !j.terminal /* ownGroup */)
	cmd.WaitDelay = pipeCloseDelay
	runtime.LockOSThread() // Pdeathsig kills the subprocess when the thread that started it exits
	defer runtime.UnlockOSThread()
	untrack, err := j.tree.start()
	if err != nil {
		return &startError{err}
	}
	defer untrack()

	exited := make(chan error, 1)
	go func() { exited <- waitForExit(cmd) }()
	for {
		select {
		case err := <-exited:
			if j.wasSignaled(err) {
				j.awaitDescendants(holding, cmd.Stderr)
			}
			return toStatusError(err)
		case s := <-signals:
			j.forward(s)
		case <-holding.Done():
			j.terminate()
			return toStatusError(<-exited)
		}
	}
}

// job is the state of one call of RunWhile.
type job struct {
	tree       *ProcessTree
	terminal   bool
	signals    <-chan os.Signal
	lastSignal syscall.Signal // 0 until kvctl has received one
	grace      time.Duration
}

// forward passes on a signal that kvctl has received. A terminal has already sent Ctrl-C to its foreground process group.
func (j *job) forward(s os.Signal) {
	j.lastSignal = s.(syscall.Signal)
	if s == os.Interrupt && j.terminal {
		j.tree.interruptBackground()
		return
	}
	j.tree.signal(j.lastSignal)
}

// wasSignaled reports whether a signal may have cut the subprocess short, given the result of its exit. Otherwise it has left
// its remaining descendants in the background on purpose.
func (j *job) wasSignaled(exitErr error) bool {
	if _, killed := fatalSignal(exitErr); killed || j.lastSignal != 0 {
		return true
	}
	if len(j.tree.running()) == 0 {
		return false
	}

	// A terminal or a service manager signals all processes, and the subprocess can exit before kvctl has seen the signal.
	select {
	case s := <-j.signals:
		j.forward(s)
		return true
	case <-time.After(signalDelay):
		return false
	}
}

// awaitDescendants waits for the processes that the subprocess has left behind. If that takes long, it says so on stderr,
// and from then on SIGINT kills them. An earlier signal may be a duplicate, so it is only forwarded.
func (j *job) awaitDescendants(holding context.Context, stderr io.Writer) {
	if j.lastSignal != 0 {
		j.tree.signalOtherGroups(j.lastSignal)
	}

	notice := time.After(waitNoticeDelay)
	interruptKills := false
	for pids := j.tree.running(); len(pids) > 0; pids = j.tree.running() {
		select {
		case <-time.After(ExitCheckInterval):
		case <-notice:
			fmt.Fprintf(stderr, "kvctl: waiting for the command's remaining processes %v - press Ctrl-C to kill them\n", pids)
			interruptKills = true
		case s := <-j.signals:
			if s == os.Interrupt && interruptKills {
				s = syscall.SIGKILL
			}
			j.forward(s)
		case <-holding.Done():
			j.terminate()
			return
		}
	}
}

// terminate sends SIGTERM to the job, and SIGKILL to what is left of it after the grace period.
func (j *job) terminate() {
	j.tree.signal(syscall.SIGTERM)
	deadline := time.Now().Add(j.grace)
	for time.Now().Before(deadline) && len(j.tree.running()) > 0 {
		time.Sleep(ExitCheckInterval)
	}
	j.tree.signal(syscall.SIGKILL)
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
	if s, killed := fatalSignal(err); killed {
		return &statusError{signalStatusOffset + int(s)}
	}
	return &statusError{exit.ExitCode()}
}

// fatalSignal returns the signal that has killed a subprocess, given the result of its exit.
func fatalSignal(exitErr error) (s syscall.Signal, killed bool) {
	exit, ok := errors.AsType[*exec.ExitError](exitErr)
	if !ok {
		return 0, false
	}
	status, ok := exit.Sys().(syscall.WaitStatus)
	return status.Signal(), ok && status.Signaled()
}
