// Package exampletest runs long-lived examples in tests and checks what they print.
package exampletest

import (
	"bufio"
	"context"
	"io"
	"strings"
	"testing"
	"time"
)

const timeout = time.Minute

// Instance is an example running in the background.
type Instance struct {
	t      *testing.T
	output *bufio.Reader
	cancel context.CancelFunc
}

// Start calls run in a goroutine, and stops it at the end of the test or after a minute.
func Start(t *testing.T, run func(ctx context.Context, out io.Writer) error) *Instance {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	r, w := io.Pipe()
	go func() { w.CloseWithError(run(ctx, w)) }()
	in := &Instance{t: t, output: bufio.NewReader(r), cancel: cancel}
	t.Cleanup(in.Stop)
	return in
}

// Expect waits for the next line of output, and fails the test if it differs from want.
func (in *Instance) Expect(want string) {
	in.t.Helper()
	got, err := in.output.ReadString('\n')
	if got != want+"\n" {
		in.t.Fatalf("got output %q (error: %v), want %q", got, err, want)
	}
}

// ExpectPrefix is like Expect for a line that starts with prefix. It returns the rest of the line.
func (in *Instance) ExpectPrefix(prefix string) string {
	in.t.Helper()
	got, err := in.output.ReadString('\n')
	rest, ok := strings.CutPrefix(got, prefix)
	if !ok {
		in.t.Fatalf("got output %q (error: %v), want a line that starts with %q", got, err, prefix)
	}
	return strings.TrimSuffix(rest, "\n")
}

// Stop interrupts the example and waits for it. It fails the test if the example returns an error.
func (in *Instance) Stop() {
	in.t.Helper()
	in.cancel()
	if _, err := io.Copy(io.Discard, in.output); err != nil {
		in.t.Errorf("example failed: %v", err)
	}
}
