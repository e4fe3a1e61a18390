package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// fakeTests has the shell functions with which a script imitates a test binary.
const fakeTests = `#!/bin/sh
event() { printf '\026%s\n' "$1"; }
log() { echo "    x_test.go:1: $1"; }
pass() { event '--- PASS: TestX (0.00s)'; event PASS; exit "${1:-0}"; }
fail() { log "$1"; event '--- FAIL: TestX (0.00s)'; event FAIL; exit 1; }
crash() { echo "$1"; exit 2; }
repeated() { ! mkdir "$0.ran$KVD_PLANTED_BUG" 2>/dev/null; }
event '=== RUN   TestX'
`

// TestVerdicts: a bug counts as caught only if its test passes without it, and fails with it.
func TestVerdicts(t *testing.T) {
	const finds = "fail 'lost write'"
	for _, c := range []struct {
		name, control, withBug string
		wantCaught             bool
	}{
		{"sound test", "pass", finds, true},
		{"second attempt", "pass", "repeated || pass; " + finds, true},
		{"assertion", "pass", "event '--- FAIL: TestX'; crash '" + assertionPanic + "x'", true},
		{"timeout after the error", "pass", "log 'lost write'; crash 'panic: test timed out'", true},
		{"subtest of an endless search", "pass", "event '=== RUN TestX/a'; log 'lost write'; event '--- FAIL: TestX/a'; exec sleep 999", true},
		{"after another failure", "pass", "event '--- FAIL: TestX/a'; event '=== NAME TestX'; " + finds, true},

		{"passes with the bug", "pass", "pass", false},
		{"only logs the message", "pass", "log 'lost write'; pass", false},
		{"other message", "pass", "fail 'port in use'", false},
		{"other panic", "pass", "crash 'panic: nil map'", false},
		{"other test fails", "pass", "log 'lost write'; event '--- FAIL: TestY'; pass 1", false},
		{"later test crashes", "pass", "log 'lost write'; event '--- PASS: TestX'; crash 'panic: nil map'", false},

		{"control logs the message", "log 'no lost write'; pass", finds, false},
		{"control fails", "fail 'port in use'", finds, false},
		{"control hangs", "exec sleep 999", finds, false},
		{"control crashes", "crash 'fatal error: concurrent map writes'", finds, false},
		{"control exits early", "exit 0", finds, false},
		{"control fails in TestMain", "pass 1", finds, false},
		{"control is skipped", "event '--- SKIP: TestX'; event PASS", finds, false},
		{"flaky test", "repeated || pass; " + finds, "repeated || pass; " + finds, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := &runner{dir: t.TempDir()}
			script := fakeTests + `if [ -z "$KVD_PLANTED_BUG" ]; then ` + c.control + "; else " + c.withBug + "; fi"
			if err := os.WriteFile(filepath.Join(h.dir, "planted.test"), []byte(script), 0o700); err != nil {
				t.Fatal(err)
			}
			tests := testRun{pkg: "planted", pattern: "^TestX$", wantMessage: "lost write"}
			if !c.wantCaught {
				tests.searchTime = 200 * time.Millisecond
			}

			var verdict strings.Builder
			caught := h.countCaught(&verdict, []bug{{name: "b", foundBy: tests}}) == 1
			if caught != c.wantCaught {
				t.Errorf("got the verdict %q, want caught to be %t", verdict.String(), c.wantCaught)
			}
		})
	}
}
