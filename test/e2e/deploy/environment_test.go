//go:build deploy

package deploy

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// moduleDir returns the directory of kvd's module.
func moduleDir(t *testing.T) string {
	t.Helper()
	dir, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// environment runs programs with additional environment variables, in the directory of kvd's module.
type environment struct {
	env []string
}

// tryRun runs a program and returns its stdout, followed by its stderr if it has failed.
func (e environment) tryRun(t *testing.T, name string, args ...string) (string, error) {
	t.Helper()
	// Without the cancellation, because cleanups run programs after the context of the test has ended.
	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), name, args...)
	cmd.Dir, cmd.Env = moduleDir(t), append(os.Environ(), e.env...)
	var errs strings.Builder
	cmd.Stderr = &errs
	out, err := cmd.Output()
	if err != nil {
		return string(out) + errs.String(), err
	}
	return string(out), nil
}

// run runs a program, which has to succeed, and returns its stdout.
func (e environment) run(t *testing.T, name string, args ...string) string {
	t.Helper()
	out, err := e.tryRun(t, name, args...)
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(out)
}

// checkDenied runs kvctl, and checks that the cluster rejects it for lack of credentials.
func (e environment) checkDenied(t *testing.T, name string, args ...string) {
	t.Helper()
	if out, err := e.tryRun(t, name, args...); err == nil || !strings.Contains(out, deniedText) {
		t.Errorf("%s %s: got %v and %q, want %q", name, strings.Join(args, " "), err, out, deniedText)
	}
}

// deniedText is part of kvctl's error for a request without credentials.
const deniedText = "this cluster requires authentication"

// readyTimeout is how long a cluster may take to become ready on a busy machine.
const readyTimeout = time.Minute

// runUntilOK runs a program until it succeeds, and returns its stdout.
func (e environment) runUntilOK(t *testing.T, name string, args ...string) string {
	t.Helper()
	for began := time.Now(); ; time.Sleep(200 * time.Millisecond) {
		out, err := e.tryRun(t, name, args...)
		if err == nil {
			return strings.TrimSpace(out)
		}
		if time.Since(began) > readyTimeout {
			t.Fatalf("%s %s fails for %v: %v\n%s", name, strings.Join(args, " "), readyTimeout, err, out)
		}
	}
}
