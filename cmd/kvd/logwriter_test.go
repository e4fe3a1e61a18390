package main

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// TestLogDoesNotWait: logging never blocks while the log is not being read. The dropped lines leave a single gap, where
// the
// log says how many are missing.
func TestLogDoesNotWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reader, pipe := io.Pipe()
		w := newLogWriter(pipe)
		line := strings.Repeat("x", 999) + "\n"
		const lines = 3 * maxUnwrittenBytes / 1000
		for range lines {
			if n, err := io.WriteString(w, line); n != len(line) || err != nil {
				t.Fatalf("wrote %d bytes: %v", n, err)
			}
		}
		var read sync.WaitGroup
		var got strings.Builder
		read.Go(func() { _, _ = io.Copy(&got, reader) })
		synctest.Wait()
		fmt.Fprintln(w, "read again")
		w.Close()
		pipe.Close()
		read.Wait()

		before, after, found := strings.Cut(got.String(), "time=")
		missing := lines - strings.Count(before, line)
		if want := fmt.Sprintf(" lines=%d\nread again\n", missing); !found || missing < lines/2 || !strings.HasSuffix(after, want) {
			t.Errorf("after %d of %d lines the log says %q, want %q", lines-missing, lines, after, want)
		}
		if w.dropped.Load() != uint64(missing) {
			t.Errorf("%d lines are counted as dropped, want %d", w.dropped.Load(), missing)
		}
	})
}

// TestLogEndsInTime: the process does not wait forever for the reader of its log.
func TestLogEndsInTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reader, pipe := io.Pipe()
		w := newLogWriter(pipe)
		fmt.Fprintln(w, "the last line")
		began := time.Now()
		w.Close()
		if took := time.Since(began); took != lastLinesTimeout {
			t.Errorf("it waited for %v, want %v", took, lastLinesTimeout)
		}
		reader.Close()
		<-w.done
	})
}

// TestLogRecoversFromErrors: after a failed write, later lines are written again.
func TestLogRecoversFromErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := &failingWriter{err: errors.New("broken pipe")}
		w := newLogWriter(out)
		fmt.Fprintln(w, "lost")
		synctest.Wait()
		out.err = nil
		fmt.Fprintln(w, "written")
		w.Close()
		if got := out.String(); !strings.HasSuffix(got, " lines=1\nwritten\n") {
			t.Errorf("the log has %q", got)
		}
	})
}

// failingWriter is a writer that fails while it has an error.
type failingWriter struct {
	err error
	strings.Builder
}

func (f *failingWriter) Write(p []byte) (int, error) {
	if f.err != nil {
		return 0, f.err
	}
	return f.Builder.Write(p)
}
