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
	// lastLinesTimeout bounds how long Close waits for the reader to consume the remaining lines.
	lastLinesTimeout = 2 * time.Second
)

// logWriter writes the log to a pipe, terminal or file. A pipe's reader may be slow, stall or exit. Write never blocks on
// it, because the Raft goroutines also log. When the buffer is full, lines are dropped and a later log line reports how
// many.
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
	w := &logWriter{
		out:  out,
		wake: make(chan struct{}, 1),
		done: make(chan struct{}),
	}
	go w.run() // exits after Close
	return w
}

// Write implements io.Writer. p must consist of whole lines. Write never fails.
func (w *logWriter) Write(p []byte) (int, error) {
	w.mu.Lock()
	// Once a line is dropped, keep dropping until run takes the buffer. That leaves a single gap in the log, right where the
	// warning about it appears.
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
	missing := 0 // dropped lines that have not been reported yet
	closed := false
	for !closed {
		<-w.wake

		// Swap buffers, so that the write below does not hold the lock.
		w.mu.Lock()
		lines := w.unwritten
		droppedAfter := w.missingLines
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

// logMissing logs a warning about dropped lines. It returns how many remain unreported: 0 on success, or missing if the
// write fails.
func (w *logWriter) logMissing(missing int) int {
	if missing == 0 {
		return 0
	}
	r := slog.NewRecord(time.Now(), slog.LevelWarn, "dropped log lines because stderr was blocked or closed", 0 /* pc */)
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

	timeout := time.NewTimer(lastLinesTimeout)
	defer timeout.Stop()
	select {
	case <-w.done:
	case <-timeout.C:
	}
}

// registry returns a new metrics registry for a node, with the dropped-lines counter already registered.
func (w *logWriter) registry() *prometheus.Registry {
	opts := prometheus.CounterOpts{
		Name: "kvd_stderr_dropped_lines_total",
		Help: "Log lines dropped because stderr was blocked or closed.",
	}
	dropped := prometheus.NewCounterFunc(opts, func() float64 { return float64(w.dropped.Load()) })

	reg := prometheus.NewRegistry()
	reg.MustRegister(dropped)
	return reg
}
