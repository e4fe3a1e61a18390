package main

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// maxUnwrittenBytes bounds how many bytes are buffered for a slow reader.
	maxUnwrittenBytes = 1 << 20
	// lastLinesTimeout bounds how long Close waits until the reader has taken the last lines.
	lastLinesTimeout = 2 * time.Second
)

// logWriter writes the log to a pipe, a terminal or a file. The reader of a pipe may be slow, pause or exit. Write never
// waits for it, because Raft's goroutines log, too. If the buffer is full, lines are dropped, and a later line of the log
// says how many.
type logWriter struct {
	out     io.Writer
	dropped atomic.Uint64 // total number of dropped lines, for metrics
	json    atomic.Bool   // set by --log-format json

	mu           sync.Mutex // guards unwritten, missingLines and closed
	unwritten    []byte
	missingLines int // number of lines that were dropped after those in unwritten
	closed       bool

	wake chan struct{} // capacity 1: signals that there is something to write, or that closed is set
	done chan struct{} // closed when run has written everything
}

func newLogWriter(out io.Writer) *logWriter {
	w := &logWriter{out: out, wake: make(chan struct{}, 1), done: make(chan struct{})}
	go w.run() // ends after Close
	return w
}

// Write implements io.Writer: p is whole lines. It never fails.
func (w *logWriter) Write(p []byte) (int, error) {
	w.mu.Lock()
	// After the first dropped line, drop all others until run has taken unwritten. The log then has a single gap, at the
	// position of the line that mentions it.
	if w.missingLines > 0 || len(w.unwritten)+len(p) > maxUnwrittenBytes {
		w.missingLines += w.drop(p)
	} else {
		w.unwritten = append(w.unwritten, p...)
	}
	w.mu.Unlock()
	notify.Wake(w.wake)
	// Let run write immediately, so that a line logged just before a panic is not lost.
	runtime.Gosched()
	return len(p), nil
}

// drop counts the lines in p as dropped, and returns their number.
func (w *logWriter) drop(p []byte) int {
	lines := bytes.Count(p, []byte{'\n'})
	w.dropped.Add(uint64(lines))
	return lines
}

// run writes the log until Close.
func (w *logWriter) run() {
	defer close(w.done)
	var spare []byte
	missing := 0 // dropped lines that the log has not mentioned yet
	for closed := false; !closed; {
		<-w.wake
		w.mu.Lock()
		lines, droppedAfter := w.unwritten, w.missingLines
		w.unwritten = spare[:0]
		w.missingLines = 0
		closed = w.closed
		w.mu.Unlock()

		spare = lines
		missing = w.logMissing(missing)
		if n, err := w.out.Write(lines); err != nil {
			missing += w.drop(lines[n:])
		}
		missing = w.logMissing(missing + droppedAfter)
	}
}

// logMissing logs how many lines are missing. It returns 0, or missing if that could not be written.
func (w *logWriter) logMissing(missing int) int {
	if missing == 0 {
		return 0
	}
	r := slog.NewRecord(time.Now(), slog.LevelWarn, "dropped log lines because stderr was blocked or closed", 0)
	r.Add("lines", missing)
	if w.handler(w.out, slog.LevelWarn).Handle(context.Background(), r) != nil {
		return missing
	}
	return 0
}

// Close writes the remaining lines, but waits at most lastLinesTimeout for the reader.
func (w *logWriter) Close() {
	w.mu.Lock()
	w.closed = true
	w.mu.Unlock()
	notify.Wake(w.wake)
	late := time.NewTimer(lastLinesTimeout)
	defer late.Stop()
	select {
	case <-w.done:
	case <-late.C:
	}
}

// registry returns a new registry for the metrics of a node, with the number of dropped lines.
func (w *logWriter) registry() *prometheus.Registry {
	reg := prometheus.NewRegistry()
	reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "kvd_stderr_dropped_lines_total", Help: "Log lines dropped because stderr was blocked or closed.",
	}, func() float64 { return float64(w.dropped.Load()) }))
	return reg
}
