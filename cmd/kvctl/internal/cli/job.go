package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	// ExitCheckInterval is the polling interval while waiting for a process tree to exit.
	ExitCheckInterval = 10 * time.Millisecond
	// signalDelay is how much later than its subprocess kvctl may see a signal that was sent to both.
	signalDelay = 100 * time.Millisecond
	// lingerDelay is how long the descendants of a subprocess that has exited have to finish by themselves, as tee(1) does with
	// the last output of a script.
	lingerDelay = time.Second
	// KillTimeout is how long kvctl waits for processes to exit after SIGKILL.
	KillTimeout = 2 * time.Second
)

// supervisor does the work that outlasts a single subprocess: it reaps orphans, handles Ctrl-Z, and copies the output of
// background processes.
type supervisor struct {
	stop    context.CancelFunc
	running sync.WaitGroup
	outputs sync.WaitGroup // the goroutines of the output pipes
}

// supervise returns the supervisor, which runs from the first call until the App's command has returned. Meanwhile, every child
// process has to be started by RunSubprocess, or it is reaped as an orphan.
func (a *App) supervise() *supervisor {
	a.supervisorOnce.Do(func() {
		ctx, stop := context.WithCancel(context.Background())
		a.supervisor = &supervisor{stop: stop}
		a.supervisor.running.Go(superviseTrees(ctx, Interruptible(a, a.RawStderr)))
	})
	return a.supervisor
}

func (s *supervisor) close() {
	ctx, cancel := context.WithTimeout(context.Background(), lingerDelay)
	defer cancel()
	_, _ = Await(ctx, func() (any, error) { // a background process may keep its pipe open forever
		s.outputs.Wait()
		return nil, nil
	})

	s.stop()
	s.running.Wait()
}

// job is the state of one call of RunSubprocess.
type job struct {
	tree         *processTree
	terminal     bool
	signals      chan os.Signal // nil if the subprocess is detached
	lastSignal   syscall.Signal // 0 until kvctl has received one
	grace        time.Duration
	stderr       io.Writer
	checkSuccess func() error // if not nil, it can turn exit status 0 into a failure
}

// await returns the result of the subprocess, once kvctl is done with all of its processes.
func (j *job) await(holding context.Context) error {
	for {
		select {
		case <-j.tree.exited:
			return j.finish(holding)
		case s := <-j.signals:
			j.forward(s)
		case <-holding.Done():
			j.terminate(j.grace, context.Cause(holding))
			return context.Cause(holding)
		}
	}
}

// forward passes on a signal that kvctl has received. A terminal has already sent Ctrl-C to its foreground process group.
func (j *job) forward(s os.Signal) {
	j.lastSignal = s.(syscall.Signal)
	if s == os.Interrupt && j.terminal {
		j.tree.interruptBackground()
		return
	}
	j.tree.forward(j.lastSignal)
}

// finish deals with the processes that the subprocess has left behind, and returns its result.
func (j *job) finish(holding context.Context) error {
	err := j.tree.exitErr
	if err == nil && j.checkSuccess != nil {
		err = j.checkSuccess()
	}

	// A terminal or a service manager signals all processes, and the subprocess can exit before kvctl has seen the signal.
	switch {
	case err != nil:
		j.linger(holding, lingerDelay)
	case j.signals != nil:
		j.linger(holding, signalDelay)
	}

	switch {
	case j.lastSignal != 0:
		return cmp.Or(err, j.awaitDescendants(holding))
	case err != nil:
		j.terminate(j.grace, fmt.Errorf("the command has failed: %w", err))
	}
	return err
}

// linger waits up to limit for the remaining processes, unless kvctl has received a signal.
func (j *job) linger(holding context.Context, limit time.Duration) {
	pollUntil(limit, func() bool {
		if len(j.signals) > 0 {
			j.forward(<-j.signals)
		}
		return j.lastSignal != 0 || holding.Err() != nil || j.isOver()
	})
}

func (j *job) isOver() bool { return len(j.tree.running()) == 0 }

// awaitDescendants waits for the remaining processes after a signal. If that takes long, it says so on stderr, and from then on
// SIGINT kills them. An earlier signal may be a duplicate, so it is only forwarded. It fails if holding ends the wait.
func (j *job) awaitDescendants(holding context.Context) error {
	j.tree.signalOtherGroups(j.lastSignal)

	notice := time.After(lingerDelay)
	interruptKills := false
	for running := j.tree.running(); len(running) > 0; running = j.tree.running() {
		select {
		case <-time.After(ExitCheckInterval):
		case <-notice:
			fmt.Fprintf(j.stderr, "kvctl: waiting for the command's remaining processes %s - press Ctrl-C to kill them\n", describeProcesses(running))
			interruptKills = true
		case s := <-j.signals:
			if s == os.Interrupt && interruptKills {
				j.terminate(0 /* grace */, context.Canceled)
				return nil
			}
			j.forward(s)
		case <-holding.Done():
			j.terminate(j.grace, context.Cause(holding))
			return context.Cause(holding)
		}
	}
	return nil
}

// terminate sends SIGTERM to the job, and SIGKILL to what is left of it after the grace period. It reports the processes that
// it cannot stop, with the cause of the termination, and does not wait for them beyond KillTimeout.
func (j *job) terminate(grace time.Duration, cause error) {
	denied := j.tree.end(syscall.SIGTERM)
	var reporting sync.WaitGroup // a blocked stderr must not delay SIGKILL
	reporting.Go(func() { reportUnstopped(j.stderr, denied, "operation not permitted", cause) })

	kill := func() bool {
		j.tree.end(syscall.SIGKILL)
		return j.isOver()
	}
	isOver := pollUntil(grace, j.isOver) || pollUntil(KillTimeout, kill)
	reporting.Wait()
	if isOver {
		return
	}

	isReported := func(p process) bool { return slices.ContainsFunc(denied, p.is) }
	reportUnstopped(j.stderr, slices.DeleteFunc(j.tree.running(), isReported), "still running after SIGKILL", cause)
}

// pollUntil reports whether a condition has become true within limit.
func pollUntil(limit time.Duration, condition func() bool) bool {
	for deadline := time.Now().Add(limit); !condition(); time.Sleep(ExitCheckInterval) {
		if !time.Now().Before(deadline) {
			return false
		}
	}
	return true
}

// reportUnstopped names the processes, if any, that keep running although cause requires them to stop.
func reportUnstopped(stderr io.Writer, processes []process, obstacle string, cause error) {
	if len(processes) > 0 {
		fmt.Fprintf(stderr, "kvctl: %s: cannot stop the command's processes %s: %s - stop them yourself\n",
			OneLine(cause.Error()), describeProcesses(processes), obstacle)
	}
}

// process is a snapshot of a process.
type process struct {
	name                        string
	pid, parent, group, session int
	foregroundGroup             int    // of the controlling terminal
	started                     int64  // in a unit of the platform; 0 if the process is hidden
	ignoredSignals              uint64 // bit N-1 stands for signal N
	halted                      bool   // it is stopped, or a zombie
}

// is reports whether both are snapshots of the same process. A PID alone can be reused.
func (p process) is(other process) bool { return p.pid == other.pid && p.started == other.started }

// startedBefore returns false if it is unknown.
func (p process) startedBefore(other process) bool {
	if p.started == 0 || other.started == 0 {
		return false
	}
	return cmp.Or(cmp.Compare(p.started, other.started), cmp.Compare(p.pid, other.pid)) < 0
}

func describeProcesses(processes []process) string {
	texts := make([]string, len(processes))
	for i, p := range processes {
		texts[i] = fmt.Sprintf("%d (%s)", p.pid, OneLine(p.name))
	}
	return strings.Join(texts, ", ")
}
