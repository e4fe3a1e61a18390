package keys

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
)

// TestBenchFlags: errors about flags name the valid values.
func TestBenchFlags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bench := []string{"--endpoints", clitest.Unreachable, "--timeout", "100ms", "bench"}
		for _, c := range []struct{ args, want string }{
			{"put --distribution normal", "must be uniform or zipf"},
			{"put --distribution each", "must be uniform or zipf"},
			{"put --key-size 5000", "exceeds the limit of 4096"},
			{"put --key-size 1", "and 4096"},
			{"put --value-size 2MiB", "--value-size 2097152 exceeds the limit of 1048576"},
			{"put --total -1", "must not be negative"},
			{"put --rate -1", "must not be negative"},
			{"put --duration 0s", "must be positive"},
			{"queue --contended", "only applies to the lock workload"},
			{"keep-alive", "invalid argument"},
		} {
			var stdout, stderr bytes.Buffer
			status := program.Run(t.Context(), slices.Concat(bench, strings.Fields(c.args)), nil, &stdout, &stderr, nil)
			if status != cli.ExitUsage || !strings.Contains(stderr.String(), c.want) {
				t.Errorf("%s: status %d, %s", c.args, status, stderr.String())
			}
		}

		// The defaults shown in the help are valid values.
		var stdout, stderr bytes.Buffer
		args := slices.Concat(bench, []string{"put", "--total", "0", "--rate", "0"})
		if status := program.Run(t.Context(), args, nil, &stdout, &stderr, nil); status != cli.ExitFailed || !strings.Contains(stderr.String(), "cannot reach") {
			t.Errorf("%q: status %d, %s", args, status, stderr.String())
		}
	})
}
