package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// This file runs the programs in drainworker, whose main.go describes their protocol.

const (
	// backlogTimeout turns a lost job into an error.
	backlogTimeout = 2 * time.Minute
	// maxReportBytes bounds a line of job numbers.
	maxReportBytes = 1 << 20
)

// drainSettings is the last argument of a drainProgram.
type drainSettings struct {
	Endpoints   []string `json:"endpoints"`
	Queue       string   `json:"queue"`
	Queues      int      `json:"queues"`
	Jobs        int      `json:"jobs"`
	Bytes       int      `json:"bytes"`
	Named       bool     `json:"named"`
	Transaction bool     `json:"transaction"`
	Concurrency int      `json:"concurrency"`
	HandlerMs   int64    `json:"handler_ms"`
}

// drainProgram is a command line, and the addresses of its servers.
type drainProgram struct{ command, endpoints []string }

func (p drainProgram) newCommand(ctx context.Context, action string, load drainLoad, queue string) *exec.Cmd {
	settings, _ := json.Marshal(drainSettings{ // it cannot fail for these types
		Endpoints:   p.endpoints,
		Queue:       queue,
		Queues:      load.queues,
		Jobs:        load.jobs,
		Bytes:       load.bytes,
		Named:       load.named,
		Transaction: load.transaction,
		Concurrency: cmp.Or(load.handlers, drainHandlers) / load.processes,
		HandlerMs:   load.handler.Milliseconds(),
	})
	cmd := exec.CommandContext(ctx, p.command[0], slices.Concat(p.command[1:], []string{action, string(settings)})...)
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

func (p drainProgram) fill(ctx context.Context, load drainLoad, queue string) error {
	return p.newCommand(ctx, "fill", load, queue).Run()
}

// drainWorkers has the processes that work off one backlog.
type drainWorkers struct {
	processes nodes
	inputs    []io.Writer
	lines     chan string // of all processes; "" when one exits
	cancel    context.CancelFunc
	readers   sync.WaitGroup
	runs      jobRuns
}

// start returns once all processes are ready. The caller must kill them.
func (p drainProgram) start(ctx context.Context, load drainLoad, queue string) (*drainWorkers, error) {
	ctx, cancel := context.WithTimeout(ctx, backlogTimeout)
	w := &drainWorkers{lines: make(chan string), cancel: cancel, runs: newJobRuns(load.jobs)}
	for range load.processes {
		if err := w.add(p.newCommand(ctx, "work", load, queue)); err != nil {
			w.kill()
			return nil, err
		}
	}
	if err := w.await("ready"); err != nil {
		w.kill()
		return nil, err
	}
	return w, nil
}

func (w *drainWorkers) add(cmd *exec.Cmd) error {
	input, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	output, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}

	n := &node{name: "worker", cmd: cmd}
	n.pid.Store(int64(cmd.Process.Pid))
	w.processes = append(w.processes, n)
	w.inputs = append(w.inputs, input)
	w.readers.Go(func() {
		lines := bufio.NewScanner(output)
		lines.Buffer(nil, maxReportBytes)
		for lines.Scan() {
			w.lines <- lines.Text()
		}
		_ = cmd.Wait() // it is killed, or has printed its error
		w.lines <- ""
	})
	return nil
}

// kill may be called repeatedly.
func (w *drainWorkers) kill() {
	w.cancel()
	exited := make(chan struct{})
	go func() {
		w.readers.Wait()
		close(exited)
	}()
	for {
		select {
		case <-w.lines:
		case <-exited:
			return
		}
	}
}

// drain returns the time until all jobs are confirmed as done, and the CPU time of the workers. Each job must run exactly once.
func (w *drainWorkers) drain() (cpuWindow, error) {
	return w.processes.observeCPU(func() error {
		if err := w.send("start"); err != nil {
			return err
		}
		if err := w.awaitRuns(0); err != nil {
			return err
		}
		return w.stop()
	})
}

// awaitRuns reads until the jobs from a number on have run.
func (w *drainWorkers) awaitRuns(first int) error {
	for job := first; job < len(w.runs.ranAt); {
		if !w.runs.ranAt[job].IsZero() {
			job++
		} else if err := w.record(<-w.lines); err != nil {
			return err
		}
	}
	return nil
}

// stop returns once the jobs that have run are confirmed as done.
func (w *drainWorkers) stop() error {
	if err := w.send("stop"); err != nil {
		return err
	}
	return w.await("stopped")
}

func (w *drainWorkers) send(command string) error {
	for _, input := range w.inputs {
		if _, err := fmt.Fprintln(input, command); err != nil {
			return fmt.Errorf("%s a worker: %w", command, err)
		}
	}
	return nil
}

// await reads until each process has printed a word.
func (w *drainWorkers) await(word string) error {
	for count := 0; count < len(w.processes); {
		if line := <-w.lines; line == word {
			count++
		} else if err := w.record(line); err != nil {
			return err
		}
	}
	return nil
}

func (w *drainWorkers) record(line string) error {
	if line == "" {
		return fmt.Errorf("a worker has exited, or has not finished within %v: %d jobs have not run", backlogTimeout, w.runs.missing)
	}
	return w.runs.add(line)
}

// jobRuns records which jobs of a backlog have run.
type jobRuns struct {
	ranAt   []time.Time // when each was reported, or the zero time
	missing int
}

func newJobRuns(jobs int) jobRuns { return jobRuns{ranAt: make([]time.Time, jobs), missing: jobs} }

// add records a line of job numbers.
func (r *jobRuns) add(line string) error {
	now := time.Now()
	for field := range strings.FieldsSeq(line) {
		job, err := strconv.Atoi(field)
		if err != nil || job < 0 || job >= len(r.ranAt) {
			return fmt.Errorf("a worker has printed %q, which is not the number of a job", field)
		}
		if !r.ranAt[job].IsZero() {
			return fmt.Errorf("job %d has run twice", job)
		}
		r.ranAt[job] = now
		r.missing--
	}
	return nil
}
