// Package poll waits for conditions in tests, in real or virtual time.
//
// This package is not a stable API; see docs/internals/formats.md.
package poll

import (
	"context"
	"errors"
	"flag"
	"testing"
	"time"
)

// maxTimeout is long because a busy host can take over a minute to start one node.
const maxTimeout = 5 * time.Minute

// Timeout returns the limit of a wait in real time for something that must happen. It only turns a hang into a failure. It
// is at most half of go test's -timeout, so that the test still reports what it was waiting for. Call it from a running test.
func Timeout() time.Duration {
	if limit := flag.Lookup("test.timeout").Value.(flag.Getter).Get().(time.Duration); limit > 0 {
		return min(limit/2, maxTimeout)
	}
	return maxTimeout
}

// Context returns a context that expires after Timeout, for calls that must complete.
func Context(t testing.TB) context.Context { return Expiring(t, Timeout()) }

// Expiring returns a context that expires after d. In real time, a short d suits only calls whose result is the same
// whether they start before or after the deadline.
func Expiring(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// Eventually calls check at the given interval until it returns nil. After the timeout, it fails the test with the last
// error. It must run on the test's goroutine, and does not interrupt a check that blocks.
func Eventually(t testing.TB, timeout, interval time.Duration, check func() error) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for err := check(); err != nil; err = check() {
		if time.Now().After(deadline) {
			t.Fatalf("after %v: %v", timeout, err)
		}
		time.Sleep(interval)
	}
}

// True adapts a boolean condition for Eventually. event describes what the test waits for.
func True(event string, condition func() bool) func() error {
	return func() error {
		if !condition() {
			return errors.New("still waiting for " + event)
		}
		return nil
	}
}
