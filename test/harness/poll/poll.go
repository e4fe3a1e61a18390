// Package poll waits for conditions in tests, in real or virtual time.
//
// This package is not a stable API; see docs/internals/formats.md.
package poll

import (
	"errors"
	"testing"
	"time"
)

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
