package cli

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"sync"
	"time"
)

// finalOutputTimeout is how long a write may block after a signal or --timeout, so that a command can still print its summary.
const finalOutputTimeout = time.Second

// errStreamTimeout ends the reads and writes that are blocked when --timeout expires.
var errStreamTimeout = fmt.Errorf("still blocked after --timeout: %w", context.DeadlineExceeded)

// stream is a pipe or a terminal whose blocked reads and writes fail once ctx is done. Deadlines would need O_NONBLOCK, which
// affects the other processes that share the file, so the system call is abandoned instead. It is safe for concurrent use.
type stream struct {
	ctx  context.Context //nolint:containedctx // Read and Write take none
	file *os.File

	mu        sync.Mutex // held during a write
	abandoned bool       // a write is still blocked, so later ones must fail
}

// Interruptible returns a reader or writer that a signal or --timeout can interrupt. T must be io.Reader or io.Writer.
func Interruptible[T any](a *App, s T) T {
	file, ok := any(s).(*os.File)
	if !ok {
		return s
	}
	if info, err := file.Stat(); err != nil || info.Mode().IsRegular() {
		return s
	}
	return any(&stream{ctx: a.streamCtx, file: file}).(T)
}

// Underlying undoes Interruptible, for a subprocess or to inspect the file.
func Underlying[T any](s T) T {
	if wrapped, ok := any(s).(*stream); ok {
		return any(wrapped.file).(T)
	}
	return s
}

func (s *stream) Read(p []byte) (int, error) {
	buffer := make([]byte, len(p)) // an abandoned call must not write to p
	n, err := Await(s.ctx, func() (int, error) { return s.file.Read(buffer) })
	return copy(p, buffer[:n]), err
}

func (s *stream) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.abandoned {
		return 0, context.Cause(s.ctx)
	}

	ctx, cancel := DelayCancellation(s.ctx, finalOutputTimeout)
	defer cancel()
	p = bytes.Clone(p) // an abandoned call outlives p
	n, err := Await(ctx, func() (int, error) { return s.file.Write(p) })
	s.abandoned = err != nil && ctx.Err() != nil
	if s.abandoned {
		return 0, context.Cause(s.ctx)
	}
	return n, err
}

// Await returns the result of a call that cannot be canceled. If ctx is done first, the call runs until the process exits.
func Await[T any](ctx context.Context, call func() (T, error)) (T, error) {
	var result, none T
	if ctx.Err() != nil {
		return none, context.Cause(ctx)
	}

	done := make(chan error, 1)
	go func() {
		var err error
		result, err = call()
		done <- err
	}()
	select {
	case err := <-done:
		return result, err
	case <-ctx.Done():
		return none, context.Cause(ctx)
	}
}

// LimitInput applies --timeout to the input that a command reads before it connects, until stop is called. The default
// timeouts do not apply, because a producer or a user may take any time.
func (a *App) LimitInput() (stop func()) {
	if a.Timeout == 0 {
		return func() {}
	}
	timer := time.AfterFunc(a.Timeout, func() { a.endStreams(errStreamTimeout) })
	return func() { timer.Stop() }
}

// limitStreams applies --timeout to the rest of the run, including the final flush. ctx must expire with --timeout.
func (a *App) limitStreams(ctx context.Context) {
	time.AfterFunc(a.Timeout, func() {
		<-ctx.Done() // so that no request can follow truncated input
		a.endStreams(errStreamTimeout)
	})
}

// setStreams sets the standard streams, which ctx interrupts.
func (a *App) setStreams(ctx context.Context, stdin io.Reader, stdout, stderr io.Writer) {
	a.streamCtx, a.endStreams = context.WithCancelCause(ctx)
	a.Stdin = Interruptible(a, stdin)
	a.RawStdout = Interruptible(a, stdout)
	a.RawStderr = stderr
	a.Terminal = IsTerminal(stdout)

	stdout = a.RawStdout
	if a.Terminal {
		stdout = &escapingWriter{w: stdout}
	}
	a.Stdout = bufio.NewWriterSize(stdout, 64<<10)

	a.Stderr = Interruptible(a, stderr)
	if IsTerminal(stderr) {
		a.Stderr = &escapingWriter{w: a.Stderr}
	}
}
