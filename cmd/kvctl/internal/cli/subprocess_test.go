package cli

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// newTestApp returns an App for subprocesses. Only one may exist at a time, because it reaps all children of the process.
func newTestApp(t *testing.T, stderr io.Writer) *App {
	a := program.newApp(t.Context(), nil /* stdin */, os.Stdout, stderr, nil /* env */)
	t.Cleanup(a.supervise().close)
	return a
}

func shellCommand(script string) Subprocess {
	return Subprocess{Args: []string{"sh", "-c", script}, Env: os.Environ(), Grace: 100 * time.Millisecond}
}

// TestInputThatDoesNotFit: without its variable, a command succeeds only if it reads its stdin.
func TestInputThatDoesNotFit(t *testing.T) {
	a := newTestApp(t, os.Stderr)
	largest := strings.Repeat("x", maxVariableBytes)
	for _, c := range []struct{ value, script, want string }{
		{"", `test "${V-unset}" = ""`, ""},
		{largest, `test ${#V} = 65536`, ""},
		{largest + "x", "true", "V is unset because its 65537 bytes exceed the limit of 65536, and the command did not read its stdin"},
		{largest + "x", "exit 3", "exit status 3"},
		{largest + "x", `test "${V-unset}" = unset && test "$(wc -c)" -eq 65537`, ""},
		{strings.Repeat(largest, 16), "head -c 1 >/dev/null", ""},
		{"a\x00b", "true", "V is unset because it would contain a NUL byte, and the command did not read its stdin"},
		{"a\x00b", "cat /dev/stdin >/dev/null", ""},
	} {
		command := shellCommand(c.script)
		command.Input = bytes.NewReader([]byte(c.value))
		command.InputVariables = map[string]string{"V": c.value}
		got := ""
		if err := a.RunSubprocess(t.Context(), t.Context(), command); err != nil {
			got = err.Error()
		}
		if got != c.want {
			t.Errorf("%s with %d bytes: got the error %q, want %q", c.script, len(c.value), got, c.want)
		}
	}
}

// TestStartErrors: the error for a script that exists but cannot start names the cause.
func TestStartErrors(t *testing.T) {
	a := newTestApp(t, os.Stderr)
	for text, want := range map[string]string{"#!/bin/sh\r\ntrue\r\n": "its interpreter", "true\n": "#!/bin/sh"} {
		path := filepath.Join(t.TempDir(), "script")
		if err := os.WriteFile(path, []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
		err := a.RunSubprocess(t.Context(), t.Context(), Subprocess{Args: []string{path}, CopyStderr: io.Discard})
		if !IsErrorType[*StartError](err) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want a StartError with %q", text, err, want)
		}
	}
}

// slowLog is a stderr whose reader pauses before each write.
type slowLog struct {
	pause time.Duration
	mu    sync.Mutex
	text  strings.Builder
}

func (l *slowLog) Write(p []byte) (int, error) {
	time.Sleep(l.pause)
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *slowLog) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// TestStderrIsComplete: all output of a command is copied before it counts as done, however slowly, even if a background process
// holds the pipe. What that process writes later is copied too.
func TestStderrIsComplete(t *testing.T) {
	log := &slowLog{pause: 300 * time.Millisecond}
	dir := t.TempDir()
	command := shellCommand(`(while [ -d "$0" ]; do sleep 0.05; done; echo late >&2) & seq 20000 >&2`)
	command.Args = append(command.Args, dir)
	command.CopyStderr = io.Discard
	command.Detached = true
	if err := newTestApp(t, log).RunSubprocess(t.Context(), t.Context(), command); err != nil {
		t.Fatal(err)
	}
	if got := strings.Count(log.String(), "\n"); got != 20000 {
		t.Errorf("the log has %d lines, want 20000", got)
	}

	if err := os.Remove(dir); err != nil {
		t.Fatal(err)
	}
	poll.Eventually(t, poll.Timeout(), ExitCheckInterval, poll.True("the late line", func() bool { return strings.HasSuffix(log.String(), "20000\nlate\n") }))
}

// TestCopyUntil: the marker is found wherever the reads end, and output that resembles it is kept.
func TestCopyUntil(t *testing.T) {
	const marker, before, after = "\x00END", "a\x00\x00EN\x00", "b\x00END"
	for _, wrap := range []func(io.Reader) io.Reader{iotest.OneByteReader, iotest.HalfReader, iotest.DataErrReader} {
		var out bytes.Buffer
		in := wrap(strings.NewReader(before + marker + after))
		rest := copyUntil(skippingErrors{brokenWriter{}, &out}, in, []byte(marker))
		unread, _ := io.ReadAll(in)
		if got := out.String() + "|" + string(rest) + string(unread); got != before+"|"+after {
			t.Errorf("got %q, want %q", got, before+"|"+after)
		}
	}
}

type brokenWriter struct{}

func (brokenWriter) Write([]byte) (int, error) { return 0, errors.New("broken") }
