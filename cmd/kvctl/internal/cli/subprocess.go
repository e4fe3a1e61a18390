package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
)

// pipeCloseDelay bounds the wait for a stream that is not a file, if a background process holds its pipe open.
const pipeCloseDelay = 100 * time.Millisecond

// Subprocess is a user's command, which kvctl runs under a lock, or for a job or an event.
type Subprocess struct {
	Args []string
	Env  []string
	// Input, if not nil, replaces kvctl's stdin.
	Input *bytes.Reader
	// InputVariables repeat parts of Input in the environment. If one does not fit there, the command has to read its stdin.
	InputVariables map[string]string
	// CopyStderr, if not nil, also receives the command's stderr, which is then a pipe.
	CopyStderr io.Writer
	// Detached gives the command a session of its own, where it has no terminal and gets none of kvctl's signals. Only
	// detached commands may run concurrently, because the orphans of others cannot be told apart.
	Detached bool
	// Grace is the time between SIGTERM and SIGKILL.
	Grace time.Duration
}

// RunSubprocess runs a command, and owns the processes that it starts:
//
//   - When holding is done, it terminates them and returns the cause of holding.
//   - If the command fails, it terminates those that remain. After a success, they were left in the background on purpose.
//   - It forwards kvctl's signals, unless the command is detached, and then waits for all of them. A shell exits immediately,
//     while the program that it has started may still be working.
//   - They are suspended whenever kvctl is.
//
// It names on stderr any process that it cannot stop. ctx is the context that a signal cancels. Once it is done, only a
// detached command still starts.
func (a *App) RunSubprocess(ctx, holding context.Context, s Subprocess) error {
	j := &job{terminal: hasTerminal(), grace: s.Grace, stderr: Interruptible(a, a.RawStderr)}
	if !s.Detached {
		j.signals = make(chan os.Signal, 1)
		signal.Notify(j.signals, WithoutIgnoredSignals(os.Interrupt, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT)...)
		defer signal.Stop(j.signals)
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	if holding.Err() != nil {
		return context.Cause(holding)
	}
	supervisor := a.supervise()

	cmd := exec.Command(s.Args[0], s.Args[1:]...) //nolint:gosec,noctx // the job ends the user's command gracefully
	var omitted error
	cmd.Env, omitted = s.environment()
	cmd.Stdin = Underlying(a.Stdin)
	cmd.Stdout = Underlying(a.RawStdout)
	cmd.Stderr = a.RawStderr
	cmd.WaitDelay = pipeCloseDelay

	if s.Input != nil {
		input, err := openInputPipe(s.Input)
		if err != nil {
			return &StartError{err}
		}
		defer input.close()
		cmd.Stdin = input.reader
		j.checkSuccess = func() error {
			if omitted != nil && input.isUnread() {
				return fmt.Errorf("%w, and %w", omitted, errInputUnread)
			}
			return nil
		}
	}
	if s.CopyStderr != nil {
		output, err := openOutputPipe(&supervisor.outputs, s.CopyStderr, a.RawStderr)
		if err != nil {
			return &StartError{err}
		}
		defer output.flush(ctx)
		cmd.Stderr = output.writer
	}

	runtime.LockOSThread() // Pdeathsig kills the subprocess when the thread that started it exits
	defer runtime.UnlockOSThread()
	tree, err := startTree(cmd, s.placement(j.terminal))
	if err != nil {
		return newStartError(cmd, err)
	}
	defer tree.forget()

	j.tree = tree
	return j.await(holding)
}

// placement says which process group and session a subprocess starts in.
type placement int

const (
	inKvctlGroup placement = iota
	inOwnGroup
	inOwnSession
)

// placement prefers a group of its own, in which one signal reaches all descendants. But only the foreground group may read a
// terminal. And without Pdeathsig, the command has to stay in kvctl's group to be killed with it.
func (s *Subprocess) placement(onTerminal bool) placement {
	switch {
	case s.Detached:
		return inOwnSession
	case onTerminal || runtime.GOOS != "linux":
		return inKvctlGroup
	}
	return inOwnGroup
}

// BackgroundAttributes makes a helper process of kvctl miss Ctrl-C, and die with the thread that starts it, where that is possible.
func BackgroundAttributes() *syscall.SysProcAttr { return inOwnGroup.attributes() }

// errInputUnread fails a command that cannot have seen its input.
var errInputUnread = errors.New("the command did not read its stdin")

// environment returns the command's environment. omitted says why it lacks one of the InputVariables.
func (s *Subprocess) environment() (env []string, omitted error) {
	env = slices.Clip(s.Env)
	for _, name := range slices.Sorted(maps.Keys(s.InputVariables)) {
		value := s.InputVariables[name]
		if err := checkVariable(value); err != nil {
			omitted = fmt.Errorf("%s is unset because %w", name, err)
			continue
		}
		env = append(env, name+"="+value)
	}
	return env, omitted
}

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
		return nil, nil, &StartError{err}
	}
	return args[:dash], args[dash:], nil
}

// maxVariableBytes limits the values that kvctl adds to a subprocess's environment. Linux allows 128 KiB per variable and
// 2 MiB in total.
const maxVariableBytes = 64 << 10

// checkVariable returns the reason why a value does not fit into the environment.
func checkVariable(value string) error {
	switch {
	case len(value) > maxVariableBytes:
		return fmt.Errorf("its %d bytes exceed the limit of %d", len(value), maxVariableBytes)
	case strings.Contains(value, "\x00"):
		return errors.New("it would contain a NUL byte")
	}
	return nil
}

// AppendVariable adds a variable to an environment, unless it is too long or has a NUL byte.
func AppendVariable(env []string, name, value string) []string {
	if checkVariable(value) != nil {
		return env
	}
	return append(env, name+"="+value)
}

// StartError reports that a subprocess could not be started.
type StartError struct{ err error }

func (e *StartError) Error() string { return e.err.Error() }
func (e *StartError) Unwrap() error { return e.err }

// newStartError explains the errors of execve(2) that seem to contradict an existing, executable file.
func newStartError(cmd *exec.Cmd, err error) error {
	_, statErr := os.Stat(cmd.Path)
	switch {
	case errors.Is(err, syscall.ENOEXEC):
		err = fmt.Errorf("%w: a script needs a first line such as #!/bin/sh", err)
	case errors.Is(err, fs.ErrNotExist) && statErr == nil:
		err = fmt.Errorf("%w: the file exists, but its interpreter does not (check its #! line, also for a CRLF line ending)", err)
	}
	return &StartError{err}
}

// statusError carries a subprocess's exit status, which becomes kvctl's own. kvctl prints no message for it.
type statusError struct{ status int }

func (e *statusError) Error() string { return fmt.Sprintf("exit status %d", e.status) }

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

// toStatusError converts the result of cmd.Wait. An *exec.ExitError becomes a *statusError.
func toStatusError(err error) error {
	if errors.Is(err, exec.ErrWaitDelay) {
		return nil
	}
	exit, ok := errors.AsType[*exec.ExitError](err)
	if !ok {
		return err
	}
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return &statusError{signalStatusOffset + int(status.Signal())}
	}
	return &statusError{exit.ExitCode()}
}
