package audit

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// maxBufferBytes bounds the total size of unwritten lines.
	maxBufferBytes = 4 << 20
	// retryInterval is the backoff after a failed write.
	retryInterval = time.Second
	// droppedLogInterval is the minimum interval between warnings about dropped lines.
	droppedLogInterval = 10 * time.Second
	// closeTimeout bounds how long Close waits for the disk.
	closeTimeout = 2 * time.Second
)

// errBufferFull is returned for a dropped line.
var errBufferFull = errors.New("the audit log buffer is full")

// errNotSynced is returned for a line whose write failed, if a later write has succeeded in the meantime.
var errNotSynced = errors.New("the audit log could not be synced")

// Config configures a Log.
type Config struct {
	Path    string
	Level   Level
	Node    string
	Now     func() time.Time
	Logger  *slog.Logger
	Metrics prometheus.Registerer
}

// Log is the audit log of a node. Its methods are safe for concurrent use, and do nothing on a nil Log.
type Log struct {
	Config
	droppedCounter prometheus.Counter
	file           *rotatingFile // only run uses file and permissionChangesFile
	// permissionChangesFile keeps a second copy of permission changes, so that other traffic cannot rotate them away.
	permissionChangesFile *rotatingFile

	mu              sync.Mutex // guards the fields up to failure
	buffer          []byte     // lines that run has not taken yet
	bufferedChanges []byte     // lines in buffer that also go to permissionChangesFile
	writingBytes    int        // bytes that run has taken, but not written yet
	missingLines    int        // lines dropped after those in buffer
	syncNextWrite   bool       // a caller is waiting for the lines in buffer to reach the disk
	addedBytes      uint64     // total bytes added
	writtenBytes    uint64     // total bytes written
	unsyncedUpTo    uint64     // writtenBytes after the last failed write; earlier lines may not be on disk
	failure         error      // error of the last write, or nil

	progress       notify.Signal // writtenBytes or failure has changed
	wake           chan struct{} // capacity 1: there is something to write
	reopenRequests chan chan error
	quit           chan struct{}
	done           chan struct{} // closed when run has ended
}

// Open opens the log, and creates its file if there is none. Without a path it returns nil, and the metrics stay 0. It fails
// if the file cannot be opened, unless the disk is full.
func Open(c Config) (*Log, error) {
	if c.Path == "" {
		return nil, c.register(nil /* log */, newDroppedCounter())
	}
	return openWithFile(c, &rotatingFile{path: c.Path, open: openFile, maxBytes: maxFileBytes})
}

func newDroppedCounter() prometheus.Counter {
	return prometheus.NewCounter(prometheus.CounterOpts{
		Name: "kvd_audit_dropped_total",
		Help: "Audit log entries dropped because the disk was full or too slow.",
	})
}

// register registers the metrics of a log, which may be nil.
func (c *Config) register(l *Log, dropped prometheus.Counter) error {
	failing := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_audit_failing",
		Help: "1 while the audit log cannot be written.",
	}, func() float64 {
		if l.Err() != nil {
			return 1
		}
		return 0
	})
	if err := errors.Join(c.Metrics.Register(dropped), c.Metrics.Register(failing)); err != nil {
		return fmt.Errorf("register audit log metrics: %w", err)
	}
	return nil
}

func openWithFile(c Config, f *rotatingFile) (*Log, error) {
	f.warn = func(err error) {
		c.Logger.Warn("failed to rotate the audit log; the current file keeps growing", "file", c.Path, "error", err)
	}
	changesFile := &rotatingFile{
		path:     f.path + permissionChangesSuffix,
		open:     f.open,
		maxBytes: f.maxBytes,
		warn:     f.warn,
	}

	l := &Log{
		Config:                c,
		file:                  f,
		permissionChangesFile: changesFile,
		droppedCounter:        newDroppedCounter(),
		wake:                  make(chan struct{}, 1),
		reopenRequests:        make(chan chan error),
		quit:                  make(chan struct{}),
		done:                  make(chan struct{}),
	}
	if err := c.register(l, l.droppedCounter); err != nil {
		return nil, err
	}

	// On a full disk, run retries, and the node must start so that clients can delete data.
	if err := l.file.reopen(); err != nil && !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
		return nil, fmt.Errorf("open the audit log: %w", err)
	}
	go l.run() // until Close
	return l, nil
}

// Enabled reports whether requests at a level are logged.
func (l *Log) Enabled(level Level) bool { return l != nil && level <= l.Level }

// Add adds a line. It never waits: if the buffer is full, it drops the line.
func (l *Log) Add(e *Entry) {
	if l != nil {
		_, _ = l.add(e, false /* sync */)
	}
}

// AddAndWait adds a line and waits until it is synced to disk. After an error, the line may be missing.
func (l *Log) AddAndWait(ctx context.Context, e *Entry) error {
	if l == nil {
		return nil
	}

	end, err := l.add(e, true /* sync */)
	if err != nil {
		return err
	}

	for {
		changed := l.progress.Wait()
		l.mu.Lock()
		written := l.writtenBytes
		unsyncedUpTo := l.unsyncedUpTo
		failure := l.failure
		l.mu.Unlock()
		if failure != nil {
			return failure
		}
		if unsyncedUpTo >= end {
			return errNotSynced
		}
		if written >= end {
			return nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// add adds a line to the buffer. The line is written when writtenBytes has reached end.
func (l *Log) add(e *Entry, sync bool) (end uint64, err error) {
	data := e.encode(l.Node)
	l.mu.Lock()
	defer l.mu.Unlock()

	// After dropping a line, keep dropping until run has taken the buffer. This leaves a single gap, so its marker line
	// ends up at the right position.
	unwrittenBytes := l.writingBytes + len(l.buffer)
	if l.missingLines > 0 || unwrittenBytes+len(data) > maxBufferBytes {
		l.missingLines++
		l.droppedCounter.Inc()
		return 0, errBufferFull
	}

	l.buffer = append(l.buffer, data...)
	if sync {
		l.bufferedChanges = append(l.bufferedChanges, data...)
	}
	l.addedBytes += uint64(len(data))
	l.syncNextWrite = l.syncNextWrite || sync
	notify.Wake(l.wake)
	return l.addedBytes, nil
}

// Err returns why the log cannot be written now, or nil.
func (l *Log) Err() error {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failure
}

// Reopen opens the file at the path again, after another process has renamed the old one. If that fails, the log keeps
// writing to the old one.
func (l *Log) Reopen() error {
	if l == nil {
		return nil
	}
	reply := make(chan error, 1)
	select {
	case l.reopenRequests <- reply:
		return <-reply
	case <-l.quit: // run may be stuck in a write
		return nil
	}
}

// Close writes the remaining lines, for at most closeTimeout.
func (l *Log) Close() {
	if l == nil {
		return
	}
	close(l.quit)
	timeout := time.NewTimer(closeTimeout)
	defer timeout.Stop()
	select {
	case <-l.done:
	case <-timeout.C:
	}
}

// run writes lines until Close is called.
func (l *Log) run() {
	defer close(l.done)
	retry := time.NewTicker(retryInterval)
	defer retry.Stop()

	w := writer{Log: l}
	w.flush()
	for {
		select {
		case <-l.wake:
			if w.failing {
				continue // try again at the next tick
			}
		case <-retry.C:
		case reply := <-l.reopenRequests:
			l.permissionChangesFile.close()
			reply <- l.file.reopen()
		case <-l.quit:
			w.writeRemainingLines()
			return
		}
		w.flush()
		w.reportDropped()
	}
}
