package main

import (
	"bytes"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// TestCommandAfterDashes: a command that cannot be executed is an error before kvctl connects to the cluster.
func TestCommandAfterDashes(t *testing.T) {
	const goesOn = "--observe does not support table output" // a mistake that is found later
	endpoint := loopback.Free(t, 1)[0]
	for _, c := range []struct {
		args   string
		status int
		want   string
	}{
		{"watch k -- nosuchprogram", cli.ExitFailed, "exists and is executable"},
		{"lock k -- nosuchprogram", cli.ExitFailed, "exists and is executable"},
		{"queue pop k -- nosuchprogram", cli.ExitFailed, "exists and is executable"},
		{"queue work k -- nosuchprogram", cli.ExitFailed, "exists and is executable"},
		{"elect k v -- nosuchprogram", cli.ExitFailed, "exists and is executable"},
		{"elect k -- /bin/sh", cli.ExitUsage, "kvctl elect NAME VALUE -- COMMAND"},
		{"elect k -- nosuchprogram --flag", cli.ExitUsage, "kvctl elect NAME VALUE -- COMMAND"},
		{"elect k v w -- sh", cli.ExitUsage, "kvctl elect NAME VALUE -- COMMAND"},
		{"elect k v --observe -- sh", cli.ExitUsage, "--observe cannot be used with COMMAND"},
		{"elect --observe -o table k -- 10.0.0.7:80", cli.ExitUsage, goesOn},
		{"elect --observe -o table k -- sh", cli.ExitUsage, goesOn},
		{"elect --observe -o table k -- -5", cli.ExitUsage, goesOn},
		{"elect --observe -o table -- k sh", cli.ExitUsage, goesOn},
	} {
		var stdout, stderr bytes.Buffer
		args := append([]string{"--endpoints", endpoint, "--timeout", "100ms"}, strings.Fields(c.args)...)
		if status := program.Run(t.Context(), args, nil, &stdout, &stderr, nil); status != c.status || !strings.Contains(stderr.String(), c.want) {
			t.Errorf("%s: status %d, %s, want %d and %q", c.args, status, stderr.String(), c.status, c.want)
		}
	}
}
