package process

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// Requests to pseudo terminals: see pty(7) and ioctl_tty(2).
const (
	ioctlPTYNumber = 0x80045430 // TIOCGPTN
	ioctlPTYLock   = 0x40045431 // TIOCSPTLCK
)

// openTerminal opens a pseudo terminal. Programs use the file `terminal`. The test reads their output from the file `user`,
// and writes there what a user types.
func openTerminal(t *testing.T) (user, terminal *os.File) {
	t.Helper()
	user, err := os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("cannot open a pseudo terminal: %v", err)
	}
	t.Cleanup(func() { user.Close() })
	var number, unlocked int32
	for request, arg := range map[uintptr]*int32{ioctlPTYNumber: &number, ioctlPTYLock: &unlocked} {
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, user.Fd(), request, uintptr(unsafe.Pointer(arg))); errno != 0 {
			t.Skipf("cannot open a pseudo terminal: %v", errno)
		}
	}
	terminal, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|syscall.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("cannot open a pseudo terminal: %v", err)
	}
	t.Cleanup(func() { terminal.Close() })
	return user, terminal
}

// runOnTerminal runs kvctl on a terminal, where it has to succeed, and returns the output.
func (k *kvctl) runOnTerminal(t *testing.T, args ...string) string {
	t.Helper()
	user, terminal := openTerminal(t)
	ctx, cancel := context.WithTimeout(t.Context(), kvctlTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, k.binary, args...)
	cmd.Env = append(os.Environ(), k.env...)
	cmd.Stdin = terminal
	cmd.Stdout = terminal
	cmd.Stderr = terminal
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	terminal.Close() // otherwise reading would not end with the program

	var shown strings.Builder
	buf := make([]byte, 4096)
	for {
		n, err := user.Read(buf)
		shown.Write(buf[:n])
		if err != nil { // EIO at the end
			break
		}
	}

	if err := cmd.Wait(); err != nil {
		t.Fatalf("kvctl %q on a terminal: %v\n%s", args, err, shown.String())
	}
	return shown.String()
}

// testTerminal: on a terminal, kvctl adds a newline to values and escapes control characters, and bench shows its progress.
// Commands that hold a lock control the terminal.
func testTerminal(t *testing.T, k *kvctl) {
	k.runOK(t, "put", "tty/k", "v")
	if got := k.runOnTerminal(t, "get", "tty/k"); got != "v\r\n" {
		t.Errorf("get on a terminal shows %q, want the value and a newline", got)
	}

	k.runOK(t, "put", "tty/a\u202eb\u009b", "v")
	if got, want := k.runOnTerminal(t, "ls", "tty/"), `tty/a\u202eb\u009b`; !strings.Contains(got, want) {
		t.Errorf("ls on a terminal shows %q, want %q", got, want)
	}

	// The warning about a token file that others can read has its name, and goes to stderr.
	file := filepath.Join(t.TempDir(), "a\u202e.token")
	if err := errors.Join(os.WriteFile(file, []byte("kvd_x"), 0o600), os.Chmod(file, 0o644)); err != nil {
		t.Fatal(err)
	}
	if got := k.runOnTerminal(t, "get", "tty/k", "--token-file", file); !strings.Contains(got, `a\u202e.token is readable`) {
		t.Errorf("a warning on a terminal shows %q, want U+202E escaped", got)
	}

	testColor(t, k)
	testInterruptCommand(t, k)
	testInterruptScript(t, k)
	testLoseLock(t, k)
	shown := k.runOnTerminal(t, "bench", "put", "--duration", "2s", "--clients", "2")
	if !strings.Contains(shown, "ops/s") || !strings.Contains(shown, "[###") {
		t.Errorf("bench on a terminal shows no progress bar: %q", shown)
	}
}

// testColor: states are colored on a terminal, unless NO_COLOR is set.
func testColor(t *testing.T, k *kvctl) {
	for noColor, want := range map[string]string{"": "  \x1b[32mready\x1b[0m\r\n", "1": "  ready\r\n"} {
		withEnv := *k
		withEnv.env = append([]string{"TERM=xterm", "NO_COLOR=" + noColor}, k.env...)
		if got := withEnv.runOnTerminal(t, "status"); !strings.Contains(got, want) {
			t.Errorf("status with NO_COLOR=%s: got %q, want it to contain %q", noColor, got, want)
		}
	}
}

// runWithLock is runSession for a shell script that holds a lock.
func (k *kvctl) runWithLock(t *testing.T, name, script string, steps ...terminalStep) int {
	t.Helper()
	return k.runSession(t, []string{k.binary, "lock", name, "--", "sh", "-c", script}, steps...)
}

// diedOfInterrupt is the result of runSession for a command that SIGINT has killed.
const diedOfInterrupt = -int(syscall.SIGINT)

// runSession runs a command on its own controlling terminal, and executes the steps. After all processes on the terminal have
// exited, it returns the command's exit status, or the negated number of the signal that has killed it.
func (k *kvctl) runSession(t *testing.T, command []string, steps ...terminalStep) int {
	t.Helper()
	user, terminal := openTerminal(t)
	ctx, cancel := context.WithTimeout(t.Context(), kvctlTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Env = append(os.Environ(), k.env...)
	cmd.Stdin = terminal
	cmd.Stdout = terminal
	cmd.Stderr = terminal
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	terminal.Close()

	shown := bufio.NewReader(user)
	for _, step := range steps {
		for line := ""; !strings.Contains(line, step.awaitedOutput); {
			var err error
			line, err = shown.ReadString('\n')
			if err != nil {
				t.Fatalf("waiting for %q: %q, %v", step.awaitedOutput, line, err)
			}
		}
		step.respond(user)
	}

	_, _ = io.Copy(io.Discard, shown) // EIO at the end
	_ = cmd.Wait()                    // the caller checks the status
	if status := cmd.ProcessState.Sys().(syscall.WaitStatus); status.Signaled() {
		return -int(status.Signal())
	}
	return cmd.ProcessState.ExitCode()
}

// terminalStep is a reaction of the user to a line of output.
type terminalStep struct {
	awaitedOutput string // part of the line
	respond       func(user io.Writer)
}

// typeText returns a response that types a text.
func typeText(t *testing.T, text string) func(io.Writer) {
	return func(user io.Writer) {
		if _, err := io.WriteString(user, text); err != nil {
			t.Error(err)
		}
	}
}

// testInterruptCommand: Ctrl-C goes to the command that runs with a lock, and the command may continue.
func testInterruptCommand(t *testing.T, k *kvctl) {
	const script = `trap 'echo asked' INT; echo began; until read line; do :; done; echo continued; exit 6`
	steps := []terminalStep{{"began", typeText(t, "\x03")}, {"asked", typeText(t, "\n")}, {"continued", func(io.Writer) {}}}
	wantEqual(t, "status", k.runWithLock(t, "tty/l", script, steps...), diedOfInterrupt)
}

// testInterruptScript: Ctrl-C stops a script around kvctl, as with flock(1), and the lock is released first.
func testInterruptScript(t *testing.T, k *kvctl) {
	const (
		lock = `lock tty/script --try --ttl 1h -- `
		loop = `echo began; while :; do sleep 0.1; done`
	)
	k.runOK(t, "queue", "push", "tty-jobs", "x")
	for _, args := range []string{
		lock + `sh -c '` + loop + `'`,
		lock + `sh -c 'trap "exit 1" INT; ` + loop + `'`,
		lock + `timeout 600 sh -c '` + loop + `'`,
		`queue pop tty-jobs -- sh -c '` + loop + `'`,
	} {
		command := []string{"bash", "-c", `"$0" --timeout 1m ` + args + `; exit 9`, k.binary}
		wantEqual(t, "status of the script around "+args, k.runSession(t, command, terminalStep{"began", typeText(t, "\x03")}), diedOfInterrupt)
	}
}

// testLoseLock: when the lock is released by force, all processes that the command has started end, although on a terminal
// they are in the process group of kvctl. TestForcedRelease and TestKillAfterGrace check how soon, in virtual time.
func testLoseLock(t *testing.T, k *kvctl) {
	const script = `sh -c "trap '' TERM HUP; echo began; sleep 600; sleep 600"; sleep 600`
	began := time.Now()
	release := func(io.Writer) { k.runOK(t, "lock", "release", "tty/lost", "--force") }
	wantEqual(t, "status", k.runWithLock(t, "tty/lost", script, terminalStep{"began", release}), statusFailed)
	if elapsed := time.Since(began); elapsed > cluster.WaitTimeout {
		t.Errorf("the processes of the command ended only after %v", elapsed)
	}
}

// TestTerminalCloses: a node reads its certificates again at SIGHUP. But if its terminal was closed, which also sends
// SIGHUP, it stops, because the user could no longer stop it with Ctrl-C.
func TestTerminalCloses(t *testing.T) {
	t.Parallel()
	c := newOneNode(t)
	user, terminal := openTerminal(t)
	cmd := c.Command(0)
	log, err := os.Create(c.Node(0).LogFile)
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd.Stdin = terminal
	cmd.Stdout = log
	cmd.Stderr = log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true, Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	terminal.Close()
	eventually(t, func() bool { return c.CheckReady(t.Context(), 0) == nil })

	if err := cmd.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	eventually(t, func() bool { return strings.Contains(c.Log(0), "reload complete") })

	user.Close()
	select {
	case err := <-ended:
		if err != nil {
			t.Errorf("the node ended with %v:\n%s", err, c.Log(0))
		}
	case <-time.After(cluster.WaitTimeout):
		_ = cmd.Process.Kill()
		t.Errorf("the node still runs without its terminal: %v\n%s", <-ended, c.Log(0))
	}
}
