package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// jobScriptVariable holds the script that TestJobRunner runs.
const jobScriptVariable = "KVCTL_TEST_JOB"

// TestJobRunner stands in for kvctl when startJob runs it in a process of its own. It creates the file "released" where kvctl
// would release its lock, and loses that lock when the file "lost" appears. Otherwise it checks that an exit status is passed on.
func TestJobRunner(t *testing.T) {
	script := os.Getenv(jobScriptVariable)
	if script == "" {
		err := newTestApp(t, os.Stderr).RunSubprocess(t.Context(), t.Context(), shellCommand("exit 7"))
		if status, ok := errors.AsType[*statusError](err); !ok || status.status != 7 {
			t.Errorf("got %v, want exit status 7", err)
		}
		return
	}

	holding, lose := context.WithCancel(t.Context())
	defer lose()
	go func() {
		for !fileExists("lost") {
			time.Sleep(ExitCheckInterval)
		}
		lose()
	}()

	err := newTestApp(t, os.Stderr).RunSubprocess(t.Context(), holding, shellCommand(script))
	if err := os.WriteFile("released", fmt.Append(nil, err), 0o600); err != nil {
		t.Fatal(err)
	}
}

func fileExists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// workerScript notes its signals, and keeps working until the file "finish" exists, or its directory is removed.
const workerScript = `
trap 'echo TERM >>signals' TERM
trap 'echo INT >>signals' INT
trap '' HUP
echo $$ >worker
while [ -e worker ] && [ ! -e finish ]; do sleep 0.05; done
`

// testJob is a running TestJobRunner.
type testJob struct {
	*testing.T
	dir      string
	runner   *exec.Cmd
	keyboard *os.File // nil without a terminal
}

// startJob runs a script, and waits until it has started worker.sh. The runner replaces a shell that has a child already.
func startJob(t *testing.T, script string, onTerminal bool) *testJob {
	t.Helper()
	return launchJob(t, `(while [ -e worker.sh ]; do sleep 0.1; done) & exec `+runnerCommand, script, onTerminal)
}

const runnerCommand = `env --default-signal=INT,TSTP "$0" -test.run '^TestJobRunner$' >output 2>&1`

// launchJob is startJob with a script of its own, launch, that starts runnerCommand.
func launchJob(t *testing.T, launch, script string, onTerminal bool) *testJob {
	t.Helper()
	j := &testJob{T: t, dir: t.TempDir()}
	j.write("worker.sh", workerScript)
	self, err := os.Executable()
	j.check(err)
	j.runner = exec.CommandContext(t.Context(), "sh", "-c", launch, self)
	j.runner.Dir = j.dir
	j.runner.Env = append(os.Environ(), jobScriptVariable+"="+script)
	j.runner.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: onTerminal}
	if onTerminal {
		j.runner.Stdin = j.openTerminal()
	}

	j.check(j.runner.Start())
	t.Cleanup(func() { _ = j.runner.Wait() })
	j.await("worker", "\n")
	return j
}

func (j *testJob) openTerminal() (terminal *os.File) {
	var err error
	j.keyboard, err = os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0)
	j.check(err)
	j.Cleanup(func() { j.keyboard.Close() })
	j.check(unix.IoctlSetPointerInt(int(j.keyboard.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetUint32(int(j.keyboard.Fd()), unix.TIOCGPTN)
	j.check(err)

	terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|syscall.O_NOCTTY, 0)
	j.check(err)
	j.Cleanup(func() { terminal.Close() })
	return terminal
}

func (j *testJob) check(err error) {
	j.Helper()
	if err != nil {
		j.Fatal(err)
	}
}

func (j *testJob) write(name, text string) {
	j.check(os.WriteFile(filepath.Join(j.dir, name), []byte(text), 0o600))
}

func (j *testJob) read(name string) string {
	data, _ := os.ReadFile(filepath.Join(j.dir, name))
	return string(data)
}

func (j *testJob) eventually(what string, condition func() bool) {
	j.Helper()
	poll.Eventually(j.T, poll.Timeout(), ExitCheckInterval, poll.True(what, condition))
}

func (j *testJob) await(name, text string) {
	j.Helper()
	j.eventually(fmt.Sprintf("%q in %s", text, name), func() bool { return strings.Contains(j.read(name), text) })
}

// send signals the runner. On a terminal, SIGINT is typed.
func (j *testJob) send(s syscall.Signal) {
	if s == syscall.SIGINT && j.keyboard != nil {
		j.press("\x03")
		return
	}
	j.check(j.runner.Process.Signal(s))
}

// wantWaiting checks that the runner has announced its wait for the worker, and still holds its lock.
func (j *testJob) wantWaiting() {
	j.Helper()
	j.eventually("a notice or the release", func() bool { return strings.Contains(j.read("output"), "waiting for") || j.read("released") != "" })
	if j.read("released") != "" {
		j.Fatal("the lock was released while the worker was running")
	}
}

// workerState returns the worker's state as ps(1) shows it, or "" if it does not exist.
func (j *testJob) workerState() string {
	stat, _ := os.ReadFile("/proc/" + strings.TrimSpace(j.read("worker")) + "/stat")
	_, state, _ := strings.Cut(string(stat), ") ")
	return state[:min(len(state), 1)]
}

func (j *testJob) workerRuns() bool {
	state := j.workerState()
	return state != "" && state != "Z"
}

func (j *testJob) press(keys string) {
	_, err := j.keyboard.WriteString(keys)
	j.check(err)
}

// TestSignalWaitsForDescendants: after a signal, the lock is held until the last process of the job has exited.
func TestSignalWaitsForDescendants(t *testing.T) {
	const script = "sh worker.sh; true"
	for name, c := range map[string]struct {
		script     string
		onTerminal bool
		signal     syscall.Signal
		want       string
	}{
		"SIGTERM":             {script, false, syscall.SIGTERM, "exit status 143"},
		"SIGTERM, terminal":   {script, true, syscall.SIGTERM, "exit status 143"},
		"shell exits with 0":  {"trap 'exit 0' TERM; sh worker.sh & wait", false, syscall.SIGTERM, "<nil>"},
		"other process group": {"timeout 1h sh worker.sh; true", false, syscall.SIGTERM, "exit status 143"},
		"earlier orphan":      {"(sh worker.sh &); sleep 600", true, syscall.SIGTERM, "exit status 143"},
		"Ctrl-C":              {"trap 'exit 0' INT; env --default-signal=INT sh worker.sh & wait", true, syscall.SIGINT, "<nil>"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			j := startJob(t, c.script, c.onTerminal)
			j.send(c.signal)
			j.wantWaiting()
			j.await("signals", strings.TrimPrefix(unix.SignalName(c.signal), "SIG"))

			j.write("finish", "")
			j.await("released", c.want)
		})
	}
}

// TestInterruptReachesOtherGroups: Ctrl-C reaches a job under timeout(1), which has left the foreground process group.
func TestInterruptReachesOtherGroups(t *testing.T) {
	for _, script := range []string{"exec timeout 1h sh worker.sh", "trap : INT; timeout 1h sh worker.sh; true"} {
		j := startJob(t, script, true /* onTerminal */)
		j.send(syscall.SIGINT)
		j.await("signals", "INT")
		j.write("finish", "")
		j.eventually("the release", func() bool { return j.read("released") != "" })
	}
}

// TestRepeatedSignals: a second SIGTERM is forwarded, and an interrupt after the notice kills the remaining processes.
func TestRepeatedSignals(t *testing.T) {
	for _, onTerminal := range []bool{false, true} {
		t.Run(fmt.Sprint("terminal=", onTerminal), func(t *testing.T) {
			t.Parallel()
			j := startJob(t, "sh worker.sh; true", onTerminal)
			j.send(syscall.SIGTERM)
			j.await("signals", "TERM\n")
			j.wantWaiting()
			j.send(syscall.SIGTERM)
			j.await("signals", "TERM\nTERM\n")
			j.wantWaiting()

			j.send(syscall.SIGINT)
			j.await("released", "exit status 143")
			if j.workerRuns() {
				t.Error("the worker has survived the interrupt")
			}
		})
	}
}

// TestLockLostWhileWaiting: the remaining processes are killed if the lock is lost, even in another process group.
func TestLockLostWhileWaiting(t *testing.T) {
	j := startJob(t, "timeout 1h sh worker.sh; true", false /* onTerminal */)
	j.send(syscall.SIGTERM)
	j.wantWaiting()
	j.write("lost", "")
	j.await("released", "exit status 143")
	j.eventually("the worker's exit", func() bool { return !j.workerRuns() })
}

// TestKillAfterGrace: a job that ignores SIGTERM is killed as soon as the grace period is over, in virtual time.
func TestKillAfterGrace(t *testing.T) {
	const grace = 3 * time.Second
	cmd := exec.Command("sh", "-c", "trap '' TERM; echo began; read line")
	_, stdinErr := cmd.StdinPipe()
	stdout, stdoutErr := cmd.StdoutPipe()
	tree, err := startTree(cmd, inKvctlGroup)
	if err := errors.Join(stdinErr, stdoutErr, err); err != nil {
		t.Fatal(err)
	}
	defer tree.forget()
	if _, err := stdout.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}

	stuck := time.After(poll.Timeout())
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		go func() {
			// Dying takes real time. Virtual time stands still during this wait, whose channel is outside the bubble.
			time.Sleep(grace + ExitCheckInterval/2)
			select {
			case <-tree.exited:
			case <-stuck:
				t.Errorf("the job was not killed after %v", grace)
			}
		}()
		j := &job{tree: tree, stderr: t.Output()}
		j.terminate(grace, context.Canceled)
		if took := time.Since(began); took < grace || took > grace+ExitCheckInterval {
			t.Errorf("the job was killed after %v, want %v", took, grace)
		}
		time.Sleep(ExitCheckInterval) // for the goroutine
	})
	if got := fmt.Sprint(tree.exitErr); got != "exit status 137" {
		t.Errorf("the job has ended with %v, want SIGKILL", got)
	}
}

// TestFailureTerminatesDescendants: what a failed command has left running is gone before the lock is released.
func TestFailureTerminatesDescendants(t *testing.T) {
	const awaitWorker = "until [ -s worker ]; do sleep 0.05; done; "
	for name, c := range map[string]struct{ script, want string }{
		"failed":              {"sh worker.sh & " + awaitWorker + "exit 3", "exit status 3"},
		"killed":              {"sh worker.sh & " + awaitWorker + "kill -9 $$", "exit status 137"},
		"other process group": {"timeout 1h sh worker.sh & " + awaitWorker + "exit 3", "exit status 3"},
		"other session":       {"(setsid sh worker.sh; true) & " + awaitWorker + "exit 3", "exit status 3"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			j := startJob(t, c.script, false /* onTerminal */)
			j.await("released", c.want)
			if j.workerRuns() {
				t.Error("the lock was released while the worker was running")
			}
		})
	}
}

// TestSuspension: Ctrl-Z also suspends the processes that the terminal does not reach, and fg resumes them.
func TestSuspension(t *testing.T) {
	const launch = "set -m; " + runnerCommand + "; echo yes >suspended; read line; fg"
	for _, script := range []string{"sh worker.sh", "timeout 1h sh worker.sh", "setsid -w sh worker.sh", "trap '' TSTP; sh worker.sh"} {
		t.Run(script, func(t *testing.T) {
			t.Parallel()
			j := launchJob(t, launch, script+"; true", true /* onTerminal */)
			j.press("\x1a")
			j.await("suspended", "yes")
			j.eventually("the worker's suspension", j.workerIsSuspended)

			j.write("finish", "")
			j.press("\n")
			j.await("released", "<nil>")
		})
	}
}

// workerIsSuspended also accepts a shell that is blocked in vfork(2) on a suspended child.
func (j *testJob) workerIsSuspended() bool {
	worker, _ := strconv.Atoi(strings.TrimSpace(j.read("worker")))
	isHalted := func(p process) bool { return p.halted }
	state := j.workerState()
	return state == "T" || (state == "D" && slices.ContainsFunc(readProcesses(childrenOf(worker)), isHalted))
}

// TestNoSuspensionWithoutShell: Ctrl-Z does nothing if kvctl leads the terminal's session, because nothing could resume it.
func TestNoSuspensionWithoutShell(t *testing.T) {
	j := startJob(t, "sh worker.sh", true /* onTerminal */)
	j.press("\x1a")
	j.send(syscall.SIGINT)
	j.await("signals", "INT")
	j.write("finish", "")
	j.eventually("the release", func() bool { return j.read("released") != "" })
}

// TestUnstoppableProcessIsReported: kvctl names a process that it may not signal, as under sudo, and does not wait for it.
func TestUnstoppableProcessIsReported(t *testing.T) {
	const withoutKill = "setpriv --bounding-set -kill --inh-caps -kill "
	if err := exec.Command("sh", "-c", withoutKill+"setpriv --reuid 65534 true").Run(); err != nil || os.Getuid() != 0 {
		t.Skipf("needs root and setpriv(1): user %d, error %v", os.Getuid(), err)
	}
	const script = "exec setpriv --reuid 65534 sh -c 'echo $$ >&3; exec sleep 600' 3>worker"
	j := launchJob(t, "exec "+withoutKill+runnerCommand, script, false /* onTerminal */)
	worker, err := strconv.Atoi(strings.TrimSpace(j.read("worker")))
	j.check(err)
	defer func() { j.check(syscall.Kill(worker, syscall.SIGKILL)) }()

	j.write("lost", "")
	j.await("output", fmt.Sprintf("cannot stop the command's processes %d (", worker))
	j.await("released", "context canceled")
}

// TestBackgroundProcessesSurvive: kvctl neither awaits nor kills a daemon, or what a job leaves behind without a signal.
func TestBackgroundProcessesSurvive(t *testing.T) {
	j := startJob(t, "sh worker.sh &", false /* onTerminal */)
	j.await("released", "<nil>")
	if !j.workerRuns() {
		t.Error("the background process has exited, want it to run")
	}

	j = startJob(t, "setsid sh worker.sh & sleep 600", false /* onTerminal */)
	j.send(syscall.SIGTERM)
	j.await("released", "exit status 143")
	if !j.workerRuns() {
		t.Error("the daemon has exited, want it to run")
	}
}

// TestOrphansAreReaped: kvctl reaps the job's orphans itself, so it does not depend on a container's init.
func TestOrphansAreReaped(t *testing.T) {
	j := startJob(t, "(sh worker.sh &); while [ -e worker.sh ]; do sleep 0.05; done", false /* onTerminal */)
	worker, err := strconv.Atoi(strings.TrimSpace(j.read("worker")))
	j.check(err)
	runner := j.runner.Process.Pid
	j.eventually("the adoption", func() bool { return slices.Contains(childrenOf(runner), worker) })
	if got := scanForChildren(runner); !slices.Contains(got, worker) {
		t.Errorf("a scan finds the children %v, want %d among them", got, worker)
	}

	j.write("finish", "")
	j.eventually("the removal of the zombie", func() bool { return !fileExists(fmt.Sprint("/proc/", worker)) })
}
