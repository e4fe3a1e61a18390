package main

import (
	"bytes"
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// TestMessagesForMistakes: frequent mistakes have short messages that say what to do.
func TestMessagesForMistakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const nobody = clitest.Unreachable
		for args, want := range map[string]string{
			"get":                   "kvctl: usage: kvctl get KEY - ",
			"queue ack jobs":        "kvctl: usage: kvctl queue ack NAME ID - ",
			"get a --revision abc":  `for "--revision" flag: must be an integer - `,
			"get a --endpoints ::1": "in brackets: [::1]",
			"put k":                 "a value is required: pass VALUE, use --from-file, or pipe it to stdin - ",
			"put k -5":              "use -- before a value that starts with '-'",
			"put k v --from-file f": "VALUE and --from-file are mutually exclusive - ",
			"import nosuch.csv":     "no such file",
			"import internal":       "internal is a directory: specify a file - ",
			"export keys":           "use a .jsonl or .csv extension",
			"quota delete shop/":    "did you mean 'kvctl quota remove'?",
			"user remove alice":     "did you mean 'kvctl user delete'?",
			"get a --timeout 300ms --endpoints " + nobody:                "kvctl: cannot reach " + nobody + ": connection refused - ",
			"bench put --timeout 300ms --endpoints " + nobody:            "kvctl: cannot reach " + nobody + ": connection refused - is kvd running?",
			"get a --timeout 300ms --endpoints " + nobody + "," + nobody: "kvctl: cannot reach any endpoint, including " + nobody + ": connection refused - ",
		} {
			if status, _, errs := kvctl(t, strings.Fields(args)...); status == cli.ExitOK || !strings.Contains(errs, want) {
				t.Errorf("kvctl %s: status %d, %q, want %q", args, status, errs, want)
			}
		}
	})
}

// TestNoZooKeeperResponds: zookeeper copy names the address that it cannot reach.
func TestNoZooKeeperResponds(t *testing.T) {
	t.Parallel()
	closedAddr := loopback.Free(t, 1)[0]
	want := "kvctl: connect to " + closedAddr + ": zk: could not connect to a server"
	if status, _, errs := kvctl(t, "zookeeper", "copy", closedAddr, closedAddr); status == cli.ExitOK || !strings.Contains(errs, want) {
		t.Errorf("status %d, %q, want %q", status, errs, want)
	}
}

// TestNoNodeResponds: if no node responds, kvctl says so within seconds, even if the command may take minutes.
func TestNoNodeResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 15 * time.Second
		const nobody = clitest.Unreachable
		var calls sync.WaitGroup
		for _, args := range []string{
			"get a", "range", "history a", "del --prefix a", "status", "check health", "lock list", "lease list", "watch", "watch a --timeout 5s",
			"bench put --total 1", "lock a --wait 1s --timeout 5s", "elect a --observe --timeout 5s", "queue pop a --wait 1s --timeout 5s",
		} {
			calls.Go(func() {
				began := time.Now()
				status, _, stderr := kvctl(t, append(strings.Fields(args), "--endpoints", nobody)...)
				elapsed := time.Since(began)
				if status != cli.ExitFailed || strings.Count(stderr, "\n") != 1 || !strings.Contains(stderr, " - is kvd running?") || elapsed > limit {
					t.Errorf("kvctl %s: status %d after %v, %q", args, status, elapsed, stderr)
				}
			})
		}
		calls.Wait()
	})
}

// TestNotReady: check ready prints a short reason, without the text that gRPC adds.
func TestNotReady(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const nobody = clitest.Unreachable
		status, out, errs := kvctl(t, "check", "ready", "--endpoints", nobody)
		want := nobody + ": connection refused\n"
		if status != cli.ExitFailed || out != want || !strings.HasPrefix(errs, "kvctl: check failed: 1 of 1 endpoints are not ready - ") {
			t.Errorf("status %d, %q, %q, want %q", status, out, errs, want)
		}
	})
}

// TestInterrupted: after Ctrl-C, the error does not list the attempts until then.
func TestInterrupted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const closedAddr = clitest.Unreachable
		const ended = " - the command did not complete"
		for args, want := range map[string]string{
			"get a":           `get "a": interrupted` + ended,
			"put a 1":         `put "a": interrupted` + ended,
			"range --limit 1": "range: interrupted" + ended,
			"lock a":          `acquire lock "a": interrupted` + ended,
			"status":          "status: interrupted" + ended,
			"check health":    "health: interrupted" + ended,
			"queue pop a":     "outcome unknown: interrupted - the write may have been applied: check before retrying",
		} {
			ctx, interrupt := context.WithCancel(t.Context())
			time.AfterFunc(100*time.Millisecond, interrupt)

			var out, errs bytes.Buffer
			offline.Run(ctx, append(strings.Fields(args), "--endpoints", closedAddr), nil, &out, &errs, nil)
			if out.Len() > 0 || errs.String() != "kvctl: "+want+"\n" {
				t.Errorf("kvctl %s: %q, %q, want %q", args, &out, &errs, want)
			}
		}
	})
}
