package audit

import (
	"bytes"
	"time"

	"github.com/kvd-io/kvd/internal/loglimit"
)

// writer is the state of the goroutine that writes a Log.
type writer struct {
	*Log
	unwrittenLines           []byte // lines that are not written yet
	spare                    []byte // memory for the next buffer
	syncAfterWrite           bool   // sync the file after writing lines
	unwrittenChanges         []byte // lines that are not in permissionChangesFile yet
	permissionChangesFailing bool   // permissionChangesFile cannot be written

	openFailing     bool // file cannot be opened
	failing         bool // the last open or write failed
	unreportedDrops int  // dropped lines that the node's log has not reported yet
	dropReports     loglimit.Limiter
}

// flush writes all buffered lines, and stops at the first error.
func (w *writer) flush() {
	if err := w.file.ensureOpen(); err != nil || w.openFailing {
		w.openFailing = err != nil
		w.setResult(0 /* n */, err)
		if err != nil {
			return
		}
	}

	// Retry the permission changes left over from a failed write.
	w.writePermissionChanges()
	for w.takeBuffer() {
		w.writePermissionChanges()
		n, err := w.file.write(w.unwrittenLines, w.syncAfterWrite)
		w.unwrittenLines = w.unwrittenLines[n:]
		w.setResult(n, err)
		if err != nil {
			return
		}
	}
}

// writePermissionChanges copies permission changes to their own file. If the log is a pipe, there is no such file. While
// the file cannot be written, the log continues without it, and the changes wait.
func (w *writer) writePermissionChanges() {
	if len(w.unwrittenChanges) == 0 || w.file.size < 0 {
		w.unwrittenChanges = nil
		return
	}

	err := w.permissionChangesFile.ensureOpen()
	if err == nil {
		var n int
		n, err = w.permissionChangesFile.write(w.unwrittenChanges, true /* sync */)
		w.unwrittenChanges = w.unwrittenChanges[n:]
	}

	if err != nil && !w.permissionChangesFailing {
		w.Logger.Warn("failed to write the permission change log; changes are recorded only in the main audit log",
			"file", w.permissionChangesFile.path, "error", err)
	}
	w.permissionChangesFailing = err != nil
}

// setResult records the result of a write, for waiting callers and for the node's log.
func (w *writer) setResult(n int, err error) {
	switch {
	case err != nil && !w.failing:
		w.Logger.Error("the audit log cannot be written; the node keeps serving and will drop entries once the buffer is full",
			"file", w.Path, "error", err)
	case err == nil && w.failing:
		w.Logger.Info("the audit log is writable again", "file", w.Path)
	}
	w.failing = err != nil

	w.mu.Lock()
	w.writingBytes = len(w.unwrittenLines)
	w.writtenBytes += uint64(n)
	if err != nil {
		w.unsyncedUpTo = w.writtenBytes
	}
	w.failure = err
	w.mu.Unlock()
	w.progress.Notify()
}

// takeBuffer takes the next lines once the previous ones are written. It returns false if there are none.
func (w *writer) takeBuffer() bool {
	if len(w.unwrittenLines) > 0 {
		return true
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.unwrittenLines = w.buffer
	w.buffer, w.spare = w.spare[:0], w.buffer
	w.writingBytes = len(w.unwrittenLines)
	w.syncAfterWrite = w.syncNextWrite
	w.syncNextWrite = false

	if len(w.unwrittenChanges) < maxBufferBytes {
		w.unwrittenChanges = append(w.unwrittenChanges, w.bufferedChanges...)
	}
	w.bufferedChanges = nil

	if w.missingLines > 0 {
		marker := jsonLine{Time: w.Now().UTC().Format(timeFormat), Node: w.Node, DroppedLines: w.missingLines}
		gap := marker.encode()
		w.buffer = append(w.buffer, gap...)
		w.addedBytes += uint64(len(gap))
		w.unreportedDrops += w.missingLines
		w.missingLines = 0
	}
	return len(w.unwrittenLines)+len(w.buffer) > 0
}

// reportDropped logs how many lines were dropped, at most every droppedLogInterval.
func (w *writer) reportDropped() {
	if w.unreportedDrops == 0 {
		return
	}
	if _, ok := w.dropReports.Allow(time.Now(), droppedLogInterval); ok {
		w.Logger.Warn("dropped audit log entries because the disk was full or too slow", "lines", w.unreportedDrops, "file", w.Path)
		w.unreportedDrops = 0
	}
}

// writeRemainingLines tries to write the remaining lines, once.
func (w *writer) writeRemainingLines() {
	w.flush()
	w.mu.Lock()
	lost := bytes.Count(w.unwrittenLines, []byte{'\n'}) + bytes.Count(w.buffer, []byte{'\n'})
	w.unreportedDrops += w.missingLines // already in droppedCounter
	w.mu.Unlock()

	w.droppedCounter.Add(float64(lost))
	w.unreportedDrops += lost
	w.dropReports.Reset()
	w.reportDropped()

	w.file.close()
	w.permissionChangesFile.close()
}
